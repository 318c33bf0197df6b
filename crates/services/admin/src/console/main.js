// The frame of the console: navigation, login, and the page of the current address.
//
// A page is a function that returns elements (dom.js). Its parts load their data themselves, and refresh it (live.js,
// table.js). The browser loads these files as they are: there is no build step.

import { currentSession, logout, ownTenant } from './api.js';
import { h } from './dom.js';
import { visible } from './format.js';
import { staleness } from './live.js';
import { access } from './pages/access.js';
import { clients } from './pages/clients.js';
import { cluster } from './pages/cluster.js';
import { dropped } from './pages/dropped.js';
import { integrations } from './pages/integrations.js';
import { listeners } from './pages/listeners.js';
import { liveMessages } from './pages/live.js';
import { loginPage } from './pages/login.js';
import { messageRules } from './pages/message-rules.js';
import { overview } from './pages/overview.js';
import { problems } from './pages/problems.js';
import { settings } from './pages/settings.js';
import { tenants } from './pages/tenants.js';
import { topics } from './pages/topics.js';
import { problemCount } from './problem-count.js';
import { address, choose, isAvailable, route } from './router.js';
import { isReturning } from './single-sign-on.js';
import { button, empty, heading, icon, link } from './ui.js';
import { usagePanel } from './usage.js';

/** The pages, keyed by the first part of the address. Each is a function from the route to its elements. */
const PAGES = {
  overview: ['Overview', (at) => (ownTenant() ? [heading(`Tenant ${ownTenant()}`), usagePanel(ownTenant())] : overview(at))],
  problems: ['Problems', problems],
  clients: ['Clients', clients],
  topics: ['Topics', topics],
  live: ['Live messages', liveMessages],
  dropped: ['Dropped messages', dropped],
  integrations: ['Integrations', integrations],
  rules: ['Message rules', messageRules],
  access: ['Access control', access],
  tenants: ['Tenants', tenants],
  listeners: ['Listeners', listeners],
  cluster: ['Cluster', cluster],
  settings: ['Settings', settings],
};

const notFound = () => [
  heading('Page not found'),
  empty('This address does not exist', h('p', link([], {}, 'Go to the overview'))),
];

const main = h('main', { id: 'main' });

function frame({ username, role }) {
  const links = Object.entries(PAGES).filter(([name]) => isAvailable([name])).map(([name, [title]]) => {
    const count = name === 'problems' && problemCount();
    return h('a', { href: address([name]), 'aria-describedby': count.id }, icon(name), title, count);
  });
  const toggle = ({ currentTarget }) => {
    const isOpen = document.body.classList.toggle('menu-open');
    currentTarget.setAttribute('aria-expanded', isOpen);
  };
  return [
    h('a.skip', { href: '#main', onclick: focusPage }, 'Skip to the content'),
    h('header.bar',
      h('a.logo', { href: address([]) }, h('img', { src: 'logo.svg', alt: '', width: 24, height: 24 }), 'Sluice'),
      h('button.menu', { type: 'button', 'aria-label': 'Menu', 'aria-expanded': 'false', onclick: toggle },
        icon('menu'))),
    h('nav.pages-menu', { 'aria-label': 'Pages' }, links, h('footer',
      link(['settings', 'account'], {}, username),
      ownTenant() && h('small', `tenant ${ownTenant()}`),
      role === 'VIEWER' && h('small', 'read-only'),
      button('Log out', logout))),
    h('div.content', staleness, main),
  ];
}

function focusPage(event) {
  event?.preventDefault();
  main.querySelector('h1')?.focus({ preventScroll: !event });
}

function showPage() {
  const current = route();
  const name = current.path[0] || 'overview';
  const [title, page] = (isAvailable(current.path) && choose(PAGES, name)) || ['Not found', notFound];
  document.title = visible(`${current.path[0] === 'clients' && current.path[1] || title} · Sluice`);
  document.body.classList.remove('menu-open');
  document.querySelector('.menu').setAttribute('aria-expanded', 'false');
  document.querySelectorAll('dialog').forEach((dialog) => dialog.close());
  for (const one of document.querySelectorAll('.pages-menu > a')) {
    if (one.getAttribute('href') === address([name])) one.setAttribute('aria-current', 'page');
    else one.removeAttribute('aria-current');
  }
  main.replaceChildren(...[page(current)].flat().filter(Boolean));
}

function showAll(event) {
  const session = currentSession();
  document.querySelectorAll('dialog').forEach((dialog) => dialog.remove());
  if (!session || isReturning()) {
    document.title = 'Log in · Sluice';
    main.replaceChildren();
    document.body.replaceChildren(loginPage(event && (event.detail ?? 'You are logged out.')));
    document.querySelector('input').focus();
    return;
  }
  document.body.replaceChildren(...frame(session));
  showPage();
  focusPage();
}

addEventListener('session', showAll);
addEventListener('hashchange', () => {
  if (!currentSession()) return;
  showPage();
  scrollTo(0, 0);
  focusPage();
});
showAll();
