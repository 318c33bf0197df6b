// The address of a page, for example `#/clients/sensor-17?type=REFUSED`.

import { ownTenant } from './api.js';

/** The pages that a tenant has, with all their tabs or only these. */
const TENANT_PAGES = {
  overview: 'all', clients: 'all', live: 'all', dropped: 'all',
  topics: ['search', 'explain', 'subscriptions', 'retained', 'delayed', 'shared'],
  access: ['test', 'refused'],
  settings: ['account', 'keys', 'api'],
};

/** Whether the account has the page at this path. */
export function isAvailable([page, tab]) {
  const tabs = ownTenant() ? choose(TENANT_PAGES, page || 'overview') : 'all';
  return tabs === 'all' || (tabs !== undefined && (!tab || tabs.includes(tab)));
}

export function route() {
  const [, path, query] = location.hash.match(/^#?\/?([^?]*)\??(.*)$/s);
  try {
    return { path: path.split('/').map(decodeURIComponent), query: Object.fromEntries(new URLSearchParams(query)) };
  } catch {
    return { path: ['not-found'], query: {} };
  }
}

export function address(path, query = {}) {
  const present = Object.entries(query).filter(([, value]) => value || value === 0);
  const search = present.length ? `?${new URLSearchParams(present)}` : '';
  return `#/${path.map(encodeURIComponent).join('/')}${search}`;
}

/** Keeps the filters of the current page in its address, so that it can be shared. */
export function remember(query) {
  history.replaceState(null, '', address(route().path, query));
}

/** Returns the page with this name. Names come from the URL, so inherited ones such as `constructor` are ignored. */
export const choose = (pages, name) => (Object.hasOwn(pages, name) ? pages[name] : undefined);
