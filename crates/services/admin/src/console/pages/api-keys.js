// The API keys with which scripts use the REST API.

import { currentSession, request } from '../api.js';
import { h } from '../dom.js';
import { date, quote } from '../format.js';
import { ask, show } from '../forms.js';
import { roleFields, roleOf, roleText, tenantField } from '../roles.js';
import { table } from '../table.js';
import { ago, badge, button, command, empty, field, input, notice, select } from '../ui.js';

/**
 * @typedef {object} ApiKey
 * @property {string} name
 * @property {'ADMINISTRATOR' | 'VIEWER'} role
 * @property {string | null} tenant
 * @property {boolean} readHistory
 * @property {string | null} account
 * @property {string} createdBy
 * @property {number} createdTime
 * @property {number | null} expirationTime
 * @property {boolean} expired
 */

const DAY_MS = 86_400_000;
const LIFETIMES = { 1: 'in 1 day', 30: 'in 30 days', 90: 'in 90 days', 365: 'in 1 year', never: 'never' };

export function apiKeys() {
  /** @type {{ title: string, class?: string, cell: (key: ApiKey) => unknown }[]} */
  const columns = [
    { title: 'Name', cell: ({ name }) => h('span.id', name) },
    { title: 'Role', cell: roleText },
    { title: 'Account', cell: ({ account }) => (account ? h('bdi', account) : badge('warning', 'None')) },
    { title: 'Expires', cell: expiry },
    { title: 'Created', class: 'wide', cell: (key) => [ago(key.createdTime), ' by ', h('bdi', key.createdBy)] },
    { title: 'Actions', class: 'buttons', cell: (key) => [
      button('Transfer', () => transferKey(key, list.refresh)),
      button('Delete', () => deleteKey(key, list.refresh)),
    ] },
  ];
  const list = table({
    path: 'api-keys',
    key: (/** @type {ApiKey} */ { tenant, name }) => `${tenant ?? ''}/${name}`,
    order: 'name',
    ascending: true,
    filters: [['textSearch', 'Search']],
    actions: button('New API key', () => createKey(list.refresh)),
    columns,
    empty: () => empty('There are no API keys', h('p', 'Create one for each script, so that the audit log tells them apart.')),
  });
  return [h('p.muted', 'A key lets a script use the REST API and ', h('code', 'sluice ctl'), ' without a password.'), list];
}

/** @param {ApiKey} key */
function expiry({ expirationTime, expired }) {
  if (expirationTime === null) return 'never';
  return [date(expirationTime), ' ', expired && badge('error', 'Expired')];
}

const accountField = () => field('Account', input('account', { required: true }),
  'The key has no more access than this account, and is deleted with it.');

/** @param {() => void} onDone */
const createKey = (onDone) => ask({
  title: 'New API key',
  content: [
    field('Name', input('name', { required: true, maxlength: 100 }), 'Identifies the key in the audit log.'),
    roleFields({}),
    tenantField(),
    currentSession().hasPassword === false && accountField(),
    field('Expires', select('days', LIFETIMES, '90')),
  ],
  submit: 'Create',
  danger: false,
  /** @param {FormData} form */
  async run(form) {
    const { name, days, tenant, account } = Object.fromEntries(form);
    const expirationTime = days === 'never' ? null : Date.now() + Number(days) * DAY_MS;
    const body = { name, ...roleOf(form), expirationTime, tenant: tenant || undefined, account };
    const { key, tenant: owner } = await request('POST', 'api-keys', {}, body);
    const example = owner ? `api/tenants/${owner}/usage` : 'api/overview';
    onDone();
    show('Your new API key',
      notice('warning', 'Copy the key now. Sluice cannot show it again.'),
      command(key),
      h('p', 'Try it:'),
      command(`curl -H 'Authorization: Bearer ${key}' ${quote(new URL(example, location.href).href)}`));
  },
});

/**
 * @param {ApiKey} key
 * @param {() => void} onDone
 */
const transferKey = ({ name, tenant }, onDone) => ask({
  title: `Transfer the API key ${name}`,
  content: accountField(),
  submit: 'Transfer',
  /** @param {FormData} form */
  async run(form) {
    await request('PUT', 'api-keys/account', { name, tenant }, Object.fromEntries(form));
    onDone();
    return `${name} is transferred`;
  },
});

/**
 * @param {ApiKey} key
 * @param {() => void} onDone
 */
const deleteKey = ({ name, tenant }, onDone) => ask({
  title: `Delete the API key ${name}${tenant ? ` of ${tenant}` : ''}?`,
  content: h('p', 'Scripts that use it stop working at once. Keys that were created with it are deleted too.'),
  submit: 'Delete',
  danger: true,
  async run() {
    await request('DELETE', 'api-keys', { name, tenant });
    onDone();
    return `${name} is deleted`;
  },
});
