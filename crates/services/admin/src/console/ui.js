// Small elements that several pages use.

import { canChange, currentSession, ownTenant } from './api.js';
import { h, render } from './dom.js';
import { date, duration, sentence, time, visible } from './format.js';
import { address, isAvailable } from './router.js';

export const icon = (name) =>
  h('svg.icon', { 'aria-hidden': 'true' }, h('use', { href: `icons.svg#${name}` }));

export const link = (path, query, ...content) => h('a', { href: address(path, query) }, content);

export const clientLink = (clientId) => (ownTenant() && clientId === '(outside)'
  ? h('span.muted', { title: 'This client does not belong to your tenant' }, clientId)
  : h('a.id', { href: address(['clients', clientId]) }, clientId));

export const topicLink = (topic) => h('a.id', { href: address(['topics'], { topic }) }, topic);

/**
 * A text of any length, on one short line.
 * @param {string} text
 */
export const clipped = (text) => h('span.clipped', { title: visible(text) }, text);

/** If `onclick` fails, the reason is announced. */
export function button(label, onclick) {
  const run = async (event) => {
    try {
      await onclick(event);
    } catch (error) {
      announce(sentence(error.message));
    }
  };
  return h('button', { type: 'button', onclick: run }, label);
}

/** A button that changes something: only administrators see it. */
export const action = (label, onclick) => canChange() && button(label, onclick);

/** The title of a page, with its main actions. */
export const heading = (title, ...actions) =>
  h('header.heading', h('h1', { tabindex: -1 }, title), h('div.actions', actions));

/** Links between the parts of a page: `[[path, label], …]`. */
export function tabs(label, current, parts) {
  const links = parts.filter((part) => part && isAvailable(part[0])).map(([path, name]) =>
    h('a', { href: address(path), 'aria-current': String(path) === String(current) && 'page' }, name));
  return h('nav.tabs', { 'aria-label': label }, links);
}

/** `tone`: ok, warning, error or muted. */
export const badge = (tone, text) => h(`span.badge.${tone}`, text);

/** A message in the page. `tone`: ok, info, warning or error. */
export const notice = (tone, ...content) =>
  h(`div.notice.${tone}`, icon(tone), h('div', content));

export const problem = (error) => notice('error', sentence(error.message));

/** Replaces an empty list. It explains what the list will contain, and what to do next. */
export const empty = (title, ...content) => h('div.empty', h('h2', title), content);

/** Names with their values. Rows without a value are left out. */
export const facts = (...rows) =>
  h('dl.facts', rows.filter(([, value]) => value || value === 0).map(([name, value]) =>
    h('div', h('dt', name), h('dd', value))));

export const moment = (ms) => `${date(ms)} ${time(ms)}`;

export const ago = (ms) =>
  h('time', { datetime: new Date(ms).toISOString(), title: moment(ms) }, `${duration(Date.now() - ms, 1)} ago`);

/** @param {number} notAfter */
export function certificateExpiry(notAfter) {
  const left = notAfter - Date.now();
  const tone = left < 0 ? 'error' : left < 21 * 86_400_000 ? 'warning' : 'ok';
  return [badge(tone, left < 0 ? 'Expired' : `in ${duration(left)}`), ` ${date(notAfter)}`];
}

/** In `text`, backticks mark code. Names of settings become links. */
export function prose(text) {
  return text.split('`').map((part, index) => {
    if (index % 2 === 0) return part;
    const isSetting = /^[a-z][a-z-]*\.[\w.-]+$/.test(part);
    return isSetting && !ownTenant() ? link(['settings'], { search: part }, h('code', part)) : h('code', part);
  });
}

/** A command with a button that copies it. */
export function command(text) {
  const copy = ({ currentTarget }) => {
    // `navigator.clipboard` does not exist on pages without HTTPS.
    getSelection().selectAllChildren(currentTarget.previousSibling);
    document.execCommand('copy');
    announce('Copied');
  };
  return h('div.command', h('code', text), button('Copy', copy));
}

const announcements = h('div.announcements', { role: 'status' });

/** Shows a message for some seconds. Screen readers read it. */
export function announce(text) {
  const message = h('p', text);
  // An open dialog hides everything outside of it from screen readers.
  (document.querySelector('dialog[open]') ?? document.body).append(announcements);
  render(announcements, message);
  setTimeout(() => announcements.textContent === text && render(announcements), 4000);
}

/** A labelled input. */
export const field = (label, input, hint) =>
  h('label.field', h('span', label), input, hint && h('small', hint));

export const input = (name, properties) =>
  h('input', { name, autocomplete: 'off', spellcheck: 'false', ...properties });

/** `options`: an object of values and their labels. */
export const select = (name, options, value, properties) =>
  h('select', { name, ...properties }, Object.entries(options).map(([key, label]) =>
    h('option', { value: key, selected: key === value }, label)));

/** A form for one search, for example for a client ID. */
export function lookup(label, properties, submit, onsubmit) {
  return h('form.lookup', {
    onsubmit(event) {
      event.preventDefault();
      const value = new FormData(event.currentTarget).get('value').trim();
      if (value) onsubmit(value);
    },
  }, h('label', h('span', label), input('value', properties)), h('button', submit));
}

/** The options of `mosquitto_pub` and `mosquitto_sub` that name this broker. */
export function brokerOptions() {
  const { mqttPort } = currentSession();
  return `-h ${location.hostname}${mqttPort === '1883' ? '' : ` -p ${mqttPort}`}`;
}
