// The API keys with which scripts use the REST API.

import { request } from '../api.js';
import { h } from '../dom.js';
import { date, quote } from '../format.js';
import { ask, show } from '../forms.js';
import { live } from '../live.js';
import { roleFields, roleOf, roleText } from '../roles.js';
import { grid } from '../table.js';
import { ago, badge, button, command, empty, field, input, notice, select } from '../ui.js';

/**
 * @typedef {object} ApiKey
 * @property {string} name
 * @property {'ADMINISTRATOR' | 'VIEWER'} role
 * @property {boolean} readHistory
 * @property {string} createdBy
 * @property {number} createdTime
 * @property {number | null} expirationTime
 * @property {boolean} expired
 */

const DAY_MS = 86_400_000;
const LIFETIMES = { 1: 'in 1 day', 30: 'in 30 days', 90: 'in 90 days', 365: 'in 1 year', never: 'never' };
/** The broker stores no more keys than this. */
const MAX_KEYS = 1000;

export function apiKeys() {
  /** @type {{ title: string, class?: string, cell: (key: ApiKey) => unknown }[]} */
  const columns = [
    { title: 'Name', cell: ({ name }) => h('span.id', name) },
    { title: 'Role', cell: roleText },
    { title: 'Expires', cell: expiry },
    { title: 'Created', class: 'wide', cell: (key) => [ago(key.createdTime), ' by ', h('bdi', key.createdBy)] },
    { title: 'Actions', class: 'buttons', cell: ({ name }) => button('Delete', () => deleteKey(name, list.refresh)) },
  ];
  /** @param {{ data: ApiKey[] }} page */
  const view = ({ data }) => (data.length
    ? grid(columns, data, (/** @type {ApiKey} */ { name }) => name)
    : empty('There are no API keys', h('p', 'Create one for each script, so that the audit log tells them apart.')));
  const list = live(30, () => request('GET', 'api-keys', { pageSize: MAX_KEYS }), view);
  return [
    h('div.toolbar',
      h('p.muted', 'A key lets a script use the REST API and ', h('code', 'sluice ctl'), ' without a password.'),
      h('div.actions', button('New API key', () => createKey(list.refresh)))),
    list,
  ];
}

/** @param {ApiKey} key */
function expiry({ expirationTime, expired }) {
  if (expirationTime === null) return 'never';
  return [date(expirationTime), ' ', expired && badge('error', 'Expired')];
}

/** @param {() => void} onDone */
const createKey = (onDone) => ask({
  title: 'New API key',
  content: [
    field('Name', input('name', { required: true, maxlength: 100 }), 'Identifies the key in the audit log.'),
    roleFields({}),
    field('Expires', select('days', LIFETIMES, '90')),
  ],
  submit: 'Create',
  danger: false,
  /** @param {FormData} form */
  async run(form) {
    const { name, days } = Object.fromEntries(form);
    const expirationTime = days === 'never' ? null : Date.now() + Number(days) * DAY_MS;
    const { key } = await request('POST', 'api-keys', {}, { name, ...roleOf(form), expirationTime });
    onDone();
    show('Your new API key',
      notice('warning', 'Copy the key now. Sluice cannot show it again.'),
      command(key),
      h('p', 'Try it:'),
      command(`curl -H 'Authorization: Bearer ${key}' ${quote(new URL('api/overview', location.href).href)}`));
  },
});

/**
 * @param {string} name
 * @param {() => void} onDone
 */
const deleteKey = (name, onDone) => ask({
  title: `Delete the API key ${name}?`,
  content: h('p', 'Scripts that use it stop working at once. Keys that were created with it are deleted too.'),
  submit: 'Delete',
  danger: true,
  async run() {
    await request('DELETE', 'api-keys', { name });
    onDone();
    return `${name} is deleted`;
  },
});
