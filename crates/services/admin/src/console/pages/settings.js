import { PASSWORD_ADVICE } from '../advice.js';
import { canChange, currentSession, get, ownTenant, request, startSession } from '../api.js';
import { h, render } from '../dom.js';
import { ask, panel } from '../forms.js';
import { count } from '../format.js';
import { live } from '../live.js';
import { roleFields, roleOf, roleText, tenantField } from '../roles.js';
import { choose, remember } from '../router.js';
import { grid, table } from '../table.js';
import {
  action, ago, announce, badge, button, certificateExpiry, empty, field, heading, input, moment, notice, problem, prose,
  select, tabs,
} from '../ui.js';
import { apiKeys } from './api-keys.js';
import { backup } from './backup.js';
import { historySetting } from './history.js';

export function settings({ path, query }) {
  const parts = {
    history: historySetting, logging, certificates, administrators, keys: apiKeys, backup, audit, account, api,
  };
  const shown = ownTenant() && !path[1] ? ['settings', 'account'] : path;
  return [
    heading('Settings'),
    tabs('Settings', shown, [
      !ownTenant() && [['settings'], 'Configuration'],
      [['settings', 'history'], 'Message history'],
      [['settings', 'logging'], 'Log level'],
      [['settings', 'certificates'], 'Certificates'],
      canChange() && [['settings', 'administrators'], 'Administrators'],
      canChange() && [['settings', 'keys'], 'API keys'],
      canChange() && [['settings', 'backup'], 'Backup'],
      [['settings', 'audit'], 'Audit log'],
      [['settings', 'account'], 'Your account'],
      [['settings', 'api'], 'REST API'],
    ]),
    (choose(parts, shown[1]) ?? configuration)(query),
  ].flat();
}

const SOURCES = { FILE: 'configuration file', ENVIRONMENT: 'environment', ADMINISTRATOR: 'selection of providers' };
const SHOWN = 50;

/** The whole configuration arrives at once, so the browser searches it. */
function configuration({ search = '' }) {
  const list = h('div.live');
  let all;
  const draw = () => {
    const wanted = search.toLowerCase();
    const matches = ({ key, environment, description }) =>
      [key, environment, description].some((text) => text?.toLowerCase().includes(wanted));
    const found = all.filter(search ? matches : ({ source }) => source !== 'DEFAULT');
    const rest = found.length - SHOWN;
    render(list,
      found.length > 0 && settingList(found.slice(0, SHOWN)),
      rest > 0 && h('p', `${count(rest, 'more setting')}. Refine your search to see them.`),
      search ? !found.length && h('p.empty', 'No setting matches.')
        : h('p.muted', `${count(all.length - found.length, 'other setting')} have default values. Search for them.`));
  };
  const oninput = ({ target }) => {
    search = target.value;
    remember({ search });
    draw();
  };
  const loader = live(0, () => get('settings'), ({ data }) => {
    all = data;
    draw();
  });
  const outcome = h('div', { role: 'status' });
  const reload = () => ask({
    title: 'Reload the files?',
    content: h('p', 'If a password in the credentials file has changed, or an entry was removed, '
      + 'its clients are disconnected.'),
    submit: 'Reload',
    async run() {
      render(outcome, await request('POST', 'reload').then(reloadReport, problem));
      loader.refresh();
    },
  });
  return [
    h('p.muted', 'To change a setting, edit the configuration file of this node, and reload it. '
      + 'This also reads the credentials file and the certificates.'),
    h('div.toolbar', { role: 'search' }, input('search', {
      type: 'search', value: search, placeholder: 'Search all settings', 'aria-label': 'Search all settings', oninput,
    }), h('div.actions', action('Reload files', reload))),
    h('div.live', outcome, loader, list),
  ];
}

function reloadReport({ applied, needsRestart }) {
  const names = (label, keys) => keys.length > 0 && h('p', label, prose(keys.map((key) => `\`${key}\``).join(', ')));
  return notice(needsRestart.length ? 'warning' : 'ok',
    h('p', 'The files were reloaded.'), names('Applied: ', applied), names('Needs a restart: ', needsRestart));
}

/** Lets a long name continue on the next line after each of its words. */
const breakable = (name) => name.split(/(?<=[._])/).flatMap((word) => [word, h('wbr')]);

const settingList = (found) => grid([
  { title: 'Setting', cell: ({ key, environment }) => [
    h('span.id', breakable(key)), h('small.id', breakable(environment)),
  ] },
  { title: 'Value', cell: ({ value, source, default: initial }) => [
    h('span.id', value || '–'),
    source !== 'DEFAULT' && h('small', `from the ${SOURCES[source]}, default: ${initial || '–'}`),
  ] },
  { title: 'Effect', class: 'wide text', cell: ({ description }) => prose(description) },
], found, ({ key }) => key);

function logging() {
  const change = async (form) => {
    await request('PUT', 'log-level', {}, Object.fromEntries(form));
    return notice('ok', 'The log level was changed.');
  };
  return live(0, () => get('log-level'), ({ level }) => panel(canChange() && 'Change', change,
    field('Log level of this node', input('level', { value: level, required: true, readonly: !canChange() }),
      prose('`error`, `warn`, `info`, `debug` or `trace`. For one module only: `info,sluice_session=debug`.')),
    h('p', prose('After a restart, `logging.level` or the environment variable `RUST_LOG` applies again.'))));
}

function certificates() {
  const area = live(0, () => get('certificates'), ({ data }) => (data.length ? grid([
    { title: 'Listener', cell: ({ listener }) => listener },
    { title: 'Expires', cell: ({ notAfter }) => certificateExpiry(notAfter) },
    { title: 'Subject', cell: ({ subject }) => h('span.id', subject) },
    { title: 'File', class: 'wide', cell: ({ file }) => h('span.id', file) },
  ], data, ({ listener, file }) => `${listener} ${file}`) : empty('No listener uses TLS',
    h('p', prose('To encrypt connections, set `listener.ssl.enabled`, and name a certificate and its key.')))));
  const reload = async () => {
    await request('POST', 'certificates/reload');
    announce('The certificates were reloaded');
    area.refresh();
  };
  return [
    h('div.toolbar',
      h('p.muted', 'The broker detects new files automatically within seconds.'),
      h('div.actions', action('Load now', reload))),
    area,
  ];
}

function administrators() {
  const list = table({
    path: 'admin',
    key: ({ username }) => username,
    order: 'username',
    ascending: true,
    filters: [['textSearch', 'User name']],
    actions: button('New account', () => editAccount({}, list.refresh)),
    columns: [
      { title: 'User name', sort: 'username', cell: ({ username, hasWeakPassword }) => [
        h('bdi', username), ' ', hasWeakPassword && badge('warning', 'Weak password'),
      ] },
      { title: 'Role', cell: roleText },
      { title: 'Created', class: 'wide', sort: 'createdTime', cell: ({ createdTime }) => ago(createdTime) },
      { title: 'Actions', class: 'buttons', cell: (row) => [
        button('Edit', () => editAccount(row, list.refresh)),
        button('Delete', () => deleteAccount(row, list.refresh)),
      ] },
    ],
    empty: () => empty('No account'),
  });
  return list;
}

const editAccount = ({ username, role, readHistory }, onDone) => ask({
  title: username ? `Edit ${username}` : 'New account',
  content: [
    field('User name', input('username', { value: username, readonly: Boolean(username), required: true })),
    roleFields({ role, readHistory }),
    !username && tenantField(),
    field('New password', input('password', { type: 'password', autocomplete: 'new-password', required: !username }),
      username ? 'Leave it empty to keep the password. The account has to log in again.' : PASSWORD_ADVICE),
  ],
  submit: username ? 'Save' : 'Create',
  async run(form) {
    const body = { ...Object.fromEntries(form), ...roleOf(form), tenant: form.get('tenant') || undefined, createOnly: !username };
    if (body.password) await request('POST', 'admin', {}, body);
    else await request('PUT', `admin/${encodeURIComponent(username)}/role`, {}, roleOf(form));
    onDone();
    return `${form.get('username')} is saved`;
  },
});

const deleteAccount = ({ username }, onDone) => ask({
  title: `Delete the account ${username}?`,
  content: h('p', 'Its logins and its API keys end at once. To keep a key, first transfer it under API keys.'),
  submit: 'Delete',
  danger: true,
  async run() {
    await request('DELETE', `admin/${encodeURIComponent(username)}`);
    onDone();
    return `${username} is deleted`;
  },
});

const AUDIT_TYPES = {
  '': 'All entries', CHANGE: 'Changes', LOGIN: 'Logins', PUBLISH: 'Published messages', READ: 'Reads of past payloads',
};

function audit({ type = '' }) {
  let before;
  const go = (id) => {
    before = id;
    area.refresh();
  };
  const area = live(10, () => get('audit-log', { type, before, limit: SHOWN }), ({ data, next }) => (data.length ? [
    grid([
      { title: 'Time', cell: ({ time }) => moment(time) },
      { title: 'Who', cell: ({ username }) => username },
      { title: 'What', cell: ({ action: done, target }) => [done, ' ', target && h('span.id', target)] },
      { title: 'From', class: 'wide', cell: ({ address }) => address },
    ], data, ({ id }) => id),
    h('footer.pages', before && button('Latest', () => go(undefined)), next && button('Earlier', () => go(next))),
  ] : empty('There are no entries yet', h('p', 'Changes, logins and messages from the REST API are recorded here.'))));
  const onchange = ({ target }) => {
    type = target.value;
    remember({ type });
    go(undefined);
  };
  return [h('div.toolbar', select('type', AUDIT_TYPES, type, { 'aria-label': 'Type', onchange })), area];
}

const account = () => (currentSession().hasPassword === false
  ? empty('You use single sign-on', h('p', 'Your identity provider manages your password and your role.'))
  : passwordForm());

const passwordForm = () => panel('Change password', changePassword,
  h('h2', 'Change your password'),
  password('Current password', 'currentPassword', 'current-password'),
  password('New password', 'newPassword', 'new-password', PASSWORD_ADVICE));

const password = (label, name, autocomplete, hint) =>
  field(label, input(name, { type: 'password', autocomplete, required: true }), hint);

async function changePassword(form) {
  await startSession(await request('POST', 'auth/changePassword', {}, Object.fromEntries(form)));
  announce('Your password was changed');
}

const api = () => h('div.panel',
  h('p', 'Everything in this console uses the REST API, so you can script all of it.'),
  h('p', h('a', { href: 'swagger-ui/' }, 'Try the API'), ' in the browser, or read its ',
    h('a', { href: 'v3/api-docs' }, 'OpenAPI document'), '.'));
