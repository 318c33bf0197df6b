import { canChange, request } from '../api.js';
import { h } from '../dom.js';
import { timeline } from '../events.js';
import { ask, panel } from '../forms.js';
import { address, choose } from '../router.js';
import { table } from '../table.js';
import {
  action, ago, announce, badge, button, empty, field, heading, input, link, lookup, moment, select, tabs,
} from '../ui.js';
import { credentials } from './credentials.js';
import { accessDecision } from './database-test.js';
import { providers } from './providers.js';

export function access({ path, query }) {
  const parts = { test, providers, deleted, blocked, refused, tls };
  return [
    heading('Access control'),
    tabs('Access control', path, [
      [['access'], 'Credentials'],
      [['access', 'test'], 'Test access'],
      [['access', 'providers'], 'Authentication'],
      [['access', 'deleted'], 'Deleted credentials'],
      [['access', 'blocked'], 'Blocked clients'],
      [['access', 'refused'], 'Refused connections'],
      [['access', 'tls'], 'TLS failures'],
    ]),
    (choose(parts, path[1]) ?? credentials)(query),
  ].flat();
}

const test = ({ clientId, username, topic }) => panel('Test', check,
  h('p', 'Check whether a client is allowed to use a topic, and which rule applies.'),
  field('Client ID', input('clientId', { value: clientId, required: true })),
  field('User name', input('username', { value: username })),
  field('IP address', input('address'), 'Optional. An address can be blocked.'),
  field('Wants to', select('operation', { PUBLISH: 'publish to', SUBSCRIBE: 'subscribe to' })),
  field('Topic', input('topic', { value: topic, required: true })));

async function check(form) {
  const query = { ...Object.fromEntries(form), address: form.get('address').trim() || undefined };
  return accessDecision(await request('POST', 'access-check', {}, query));
}

function deleted() {
  const list = table({
    path: 'deleted-credentials',
    key: ({ id }) => id,
    order: 'deletedTime',
    filters: [['textSearch', 'Name or tenant']],
    columns: [
      { title: 'Name', sort: 'name', cell: ({ name }) => name ?? badge('muted', 'Not kept') },
      { title: 'Tenant', cell: ({ tenant }) => tenant },
      { title: 'Certificates', class: 'wide', cell: ({ certCnPattern }) => h('span.id', certCnPattern) },
      { title: 'Deleted', sort: 'deletedTime', cell: ({ deletedTime }) => ago(deletedTime) },
      canChange() && {
        title: 'Actions', class: 'buttons', cell: (row) => button('Clear', () => clear(row, list.refresh)),
      },
    ],
    empty: () => empty('No deleted credential is on record',
      h('p', 'A record keeps the clients of a deleted credential from returning with more access.')),
  });
  return list;
}

/** @param {{ id: string, name: string | null }} record */
const clear = ({ id, name }, onDone) => ask({
  title: name ? `Clear the record of ${name}?` : 'Clear this record?',
  content: h('p', 'Its clients can then connect like any client without a credential of its own, with that access.'),
  submit: 'Clear',
  danger: true,
  async run() {
    await request('DELETE', 'deleted-credentials', { id });
    onDone();
    return 'The record is cleared';
  },
});

const BLOCK_TYPES = { CLIENT_ID: 'Client ID', USERNAME: 'User name', IP_ADDRESS: 'IP address' };

function blocked() {
  const list = table({
    path: 'blockedClient',
    key: ({ type, value }) => `${type} ${value}`,
    order: 'createdTime',
    filters: [['textSearch', 'Value or reason']],
    actions: action('Block clients', () => block('CLIENT_ID', '', list.refresh)),
    columns: [
      { title: 'Blocked', sort: 'value', cell: ({ value }) => h('span.id', value) },
      { title: 'By', sort: 'type', cell: ({ type }) => BLOCK_TYPES[type] ?? 'Regular expression' },
      { title: 'Why', class: 'wide', cell: ({ description }) => description },
      { title: 'Since', class: 'wide', sort: 'createdTime', cell: ({ createdTime }) => ago(createdTime) },
      { title: 'Until', sort: 'expirationTime', cell: ({ status, expirationTime }) =>
        (status === 'EXPIRED' ? badge('muted', 'Expired') : (expirationTime && moment(expirationTime)) || 'indefinitely') },
      canChange() && {
        title: 'Actions', class: 'buttons', cell: (row) => button('Unblock', () => unblock(row, list.refresh)),
      },
    ],
    empty: () => empty('No client is blocked',
      h('p', 'Block a client ID, a user or an address to disconnect and refuse it.')),
  });
  return list;
}

async function unblock({ type, value }, onDone) {
  await request('DELETE', 'blockedClient', { type, value });
  announce(`${value} can connect again`);
  onDone();
}

const DAYS = { 1: 'one day', 7: 'one week', 30: '30 days', '': 'until it is unblocked' };

export const block = (type, value, onDone) => ask({
  title: 'Block clients',
  content: [
    h('p', 'Blocked clients are disconnected, and refused when they connect again.'),
    field('Block by', select('type', BLOCK_TYPES, type)),
    field('Value', input('value', { value, required: true })),
    field('How long', select('days', DAYS, '')),
    field('Why', input('description'), 'Other administrators see this.'),
  ],
  submit: 'Block',
  affected: (form) => form.get('value') && { block: { type: form.get('type'), value: form.get('value') } },
  danger: true,
  async run(form) {
    const { days, ...body } = Object.fromEntries(form);
    const expirationTime = days ? Date.now() + days * 86_400_000 : undefined;
    await request('POST', 'blockedClient', {}, { ...body, expirationTime });
    onDone();
    return `${body.value} is blocked`;
  },
});

/** @param {{ clientId?: string }} query */
const refused = ({ clientId }) => [
  lookup('Refusals of one client', { value: clientId, placeholder: 'Client ID' }, 'Search',
    (id) => { location.hash = address(['access', 'refused'], { clientId: id }); }),
  timeline({ type: 'REFUSED', clientId }, () => empty('No connection was refused',
    h('p', 'Clients that fail to connect appear here with the reason. To allow a client to connect, ',
      link(['access'], {}, 'create credentials'), '.'))),
];

const tls = () => timeline({ type: 'TLS_FAILED' }, () => empty('No TLS handshake has failed',
  h('p', 'A device whose handshake fails cannot send its client ID. It appears here with its address and the reason.')));
