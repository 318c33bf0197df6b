// The operator's list of tenants, and the page of one tenant.

import { find, request } from '../api.js';
import { h } from '../dom.js';
import { count, date } from '../format.js';
import { ask } from '../forms.js';
import { live } from '../live.js';
import { address } from '../router.js';
import { table } from '../table.js';
import { action, announce, badge, empty, field, heading, input, link, notice } from '../ui.js';
import { QUOTAS, quotaUse, usageView } from '../usage.js';

/** @typedef {import('../usage.js').Quotas} Quotas */
/**
 * @typedef {object} Tenant
 * @property {string} name
 * @property {keyof typeof STATES} state
 * @property {number} createdTime
 * @property {Quotas} quotas
 * @property {number} connections
 * @property {number} sessions
 * @property {number} messagesPerSecond
 */
/** @typedef {{ title: string, sort?: string, class?: string, cell: (tenant: Tenant) => unknown }} Column */

const STATES = {
  ACTIVE: () => badge('ok', 'Active'),
  SUSPENDED: () => badge('warning', 'Suspended'),
  DELETING: () => badge('error', 'Being deleted'),
};

/** @param {string} name */
const pathOf = (name) => `tenants/${encodeURIComponent(name)}`;

/** @param {{ path: string[] }} route */
export const tenants = ({ path }) => (path[1] ? tenantPage(path[1]) : tenantList());

function tenantList() {
  /** @type {(title: string, sort: 'connections' | 'sessions' | 'messagesPerSecond') => Column} */
  const quota = (title, sort) => ({ title, sort, class: 'number', cell: (it) => quotaUse(it[sort], it.quotas[sort]) });
  /** @type {Column[]} */
  const columns = [
    { title: 'Name', sort: 'name', cell: ({ name }) => h('a.id', { href: address(['tenants', name]) }, name) },
    { title: 'State', cell: ({ state }) => STATES[state]() },
    quota('Connections', 'connections'),
    quota('Sessions', 'sessions'),
    quota('Messages per second', 'messagesPerSecond'),
    { title: 'Created', sort: 'createdTime', class: 'wide', cell: ({ createdTime }) => date(createdTime) },
  ];
  return [heading('Tenants', action('New tenant', create)), table({
    path: 'tenants',
    columns,
    key: (/** @type {Tenant} */ { name }) => name,
    filters: [['textSearch', 'Search by name']],
    order: 'name',
    ascending: true,
    empty: () => empty('There are no tenants',
      h('p', 'A tenant gives one customer its own topics, client IDs, quotas and administrators.')),
  })];
}

/** @param {string} name */
function tenantPage(name) {
  const load = () => Promise.all([find(pathOf(name), {}), find(`${pathOf(name)}/usage`, {})]);
  /** @type {(loaded: [Tenant | null, import('../usage.js').Usage | null]) => unknown} */
  const view = ([tenant, usage]) => {
    if (tenant?.state === 'DELETING') return notice('info', 'This tenant is being deleted. You can leave this page.');
    if (!tenant || !usage) return empty('This tenant does not exist', h('p', link(['tenants'], {}, 'All tenants')));
    return [
      h('div.toolbar',
        h('p', STATES[tenant.state](), ' · Outside clients see its topics under ', h('code', `${name}/`), '. ',
          link(['clients'], { tenant: name }, 'Show its clients')),
        h('div.actions',
          action('Change quotas', () => changeQuotas(tenant, area.refresh)),
          tenant.state === 'ACTIVE'
            ? action('Suspend', () => suspend(tenant, area.refresh))
            : action('Resume', () => resume(name, area.refresh)),
          action('Delete', () => deleteTenant(name, area.refresh)))),
      usageView(usage),
    ];
  };
  const area = live(3, load, view);
  return [heading(`Tenant ${name}`), area];
}

/** @param {Quotas} quotas */
const quotaFields = (quotas) => h('div.quota-fields', QUOTAS.map(([name, label]) =>
  field(label, input(name, { type: 'number', min: 0, placeholder: 'no quota', value: String(quotas[name] ?? '') }))));

/** @param {FormData} form */
const quotasOf = (form) =>
  Object.fromEntries(QUOTAS.map(([name]) => [name, form.get(name) ? Number(form.get(name)) : null]));

const create = () => ask({
  title: 'New tenant',
  content: [
    field('Name', input('name', { required: true, maxlength: 64 }),
      'Letters, digits, dots, dashes and underscores. It cannot be changed later.'),
    quotaFields({}),
    h('label.check', h('input', { type: 'checkbox', name: 'adopt' }),
      'Adopt the topics under this name even if they are in use, with their retained and delayed messages'),
  ],
  submit: 'Create',
  /** @param {FormData} form */
  async run(form) {
    const body = { name: form.get('name'), quotas: quotasOf(form), adoptRetained: form.has('adopt') };
    const { name } = await request('POST', 'tenants', {}, body);
    location.hash = address(['tenants', name]);
    return `${name} is created`;
  },
});

/** @type {(tenant: Tenant, onDone: () => void) => void} */
const changeQuotas = ({ name, quotas }, onDone) => ask({
  title: `Quotas of ${name}`,
  content: quotaFields(quotas),
  submit: 'Save',
  /** @param {FormData} form */
  async run(form) {
    await request('PUT', pathOf(name), {}, { quotas: quotasOf(form) });
    onDone();
    return 'The quotas are saved';
  },
});

/** @type {(tenant: Tenant, onDone: () => void) => void} */
const suspend = ({ name, connections }, onDone) => ask({
  title: `Suspend ${name}?`,
  content: h('p', `This disconnects ${count(connections, 'client')}, and refuses all until you resume the tenant. `,
    'Its sessions and messages stay until they expire.'),
  submit: 'Suspend',
  async run() {
    await request('POST', `${pathOf(name)}/suspend`);
    onDone();
    return `${name} is suspended`;
  },
});

/** @type {(name: string, onDone: () => void) => Promise<void>} */
async function resume(name, onDone) {
  await request('POST', `${pathOf(name)}/resume`);
  onDone();
  announce(`${name} is active`);
}

/** @type {(name: string, onDone: () => void) => Promise<void>} */
async function deleteTenant(name, onDone) {
  const contents = await request('GET', `${pathOf(name)}/contents`);
  const lines = [
    `${count(contents.sessions, 'session')}, ${count(contents.subscriptions, 'subscription')} and all queued messages`,
    `${count(contents.retainedMessages, 'retained message')} and ${count(contents.delayedMessages, 'delayed message')}`,
    count(contents.credentials, 'credential'),
    `${count(contents.accounts, 'account')} and ${count(contents.apiKeys, 'API key')}`,
    'its usage per day',
    'its messages in the history, other clients’ queues, integrations and later backups',
  ];
  ask({
    title: `Delete ${name}?`,
    content: [
      h('p', 'This disconnects its clients, and cannot be undone. It removes:'),
      h('ul', lines.map((line) => h('li', line))),
      h('p', 'The bytes of these messages stay on disk until the history and the queues delete them, and in earlier backups.'),
      contents.integrations && h('p', `These integrations stay, and name its topics: ${contents.integrations.join(', ')}`),
      field('Type the name to confirm', input('confirmed', { required: true })),
    ],
    submit: 'Delete',
    danger: true,
    /** @param {FormData} form */
    async run(form) {
      if (form.get('confirmed') !== name) throw new Error(`this is not the name ${name}`);
      await request('DELETE', pathOf(name));
      onDone();
    },
  });
}
