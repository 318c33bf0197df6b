import { canChange, get, request, startSession } from '../api.js';
import { h, render } from '../dom.js';
import { ask, panel } from '../forms.js';
import { count, date, duration } from '../format.js';
import { live } from '../live.js';
import { choose, remember } from '../router.js';
import { grid, table } from '../table.js';
import {
  action, ago, announce, badge, button, empty, field, heading, input, moment, notice, prose, select, tabs,
} from '../ui.js';

export function settings({ path, query }) {
  const parts = { logging, certificates, administrators, audit, account, api };
  return [
    heading('Settings'),
    tabs('Settings', path, [
      [['settings'], 'Configuration'],
      [['settings', 'logging'], 'Log level'],
      [['settings', 'certificates'], 'Certificates'],
      canChange() && [['settings', 'administrators'], 'Administrators'],
      [['settings', 'audit'], 'Audit log'],
      [['settings', 'account'], 'Your account'],
      [['settings', 'api'], 'REST API'],
    ]),
    (choose(parts, path[1]) ?? configuration)(query),
  ].flat();
}

const SOURCES = { DEFAULT: 'default', FILE: 'configuration file', ENVIRONMENT: 'environment' };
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
  return [
    h('p.muted', 'To change a setting, edit the configuration file or the environment, and restart the node.'),
    h('div.toolbar', { role: 'search' }, input('search', {
      type: 'search', value: search, placeholder: 'Search all settings', 'aria-label': 'Search all settings', oninput,
    })),
    live(0, () => get('settings'), ({ data }) => {
      all = data;
      draw();
      return list;
    }),
  ];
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
    h('p', prose('After a restart, the environment variable `RUST_LOG` applies again.'))));
}

function certificates() {
  const area = live(0, () => get('certificates'), ({ data }) => (data.length ? grid([
    { title: 'Listener', cell: ({ listener }) => listener },
    { title: 'Expires', cell: expiry },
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

function expiry({ notAfter }) {
  const left = notAfter - Date.now();
  const tone = left < 0 ? 'error' : left < 21 * 86_400_000 ? 'warning' : 'ok';
  return [badge(tone, left < 0 ? 'Expired' : `in ${duration(left)}`), ` ${date(notAfter)}`];
}

const ROLES = { ADMINISTRATOR: 'Administrator', VIEWER: 'Viewer (read-only)' };

function administrators() {
  const list = table({
    path: 'admin',
    key: ({ username }) => username,
    order: 'username',
    ascending: true,
    filters: [['textSearch', 'User name']],
    actions: button('New account', () => editAccount({}, list.refresh)),
    columns: [
      { title: 'User name', sort: 'username', cell: ({ username }) => username },
      { title: 'Role', cell: ({ role }) => ROLES[role] },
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

const editAccount = ({ username, role = 'VIEWER' }, onDone) => ask({
  title: username ? `Edit ${username}` : 'New account',
  content: [
    field('User name', input('username', { value: username, readonly: Boolean(username), required: true })),
    field('Role', select('role', ROLES, role)),
    field('New password', input('password', { type: 'password', autocomplete: 'new-password', required: true }),
      username && 'The account has to log in again.'),
  ],
  submit: username ? 'Save' : 'Create',
  async run(form) {
    await request('POST', 'admin', {}, Object.fromEntries(form));
    onDone();
    return `${form.get('username')} is saved`;
  },
});

const deleteAccount = ({ username }, onDone) => ask({
  title: `Delete the account ${username}?`,
  content: h('p', 'Its sessions end at once.'),
  submit: 'Delete',
  danger: true,
  async run() {
    await request('DELETE', `admin/${encodeURIComponent(username)}`);
    onDone();
    return `${username} is deleted`;
  },
});

function audit() {
  let before;
  const go = (id) => {
    before = id;
    area.refresh();
  };
  const area = live(10, () => get('audit-log', { before, limit: SHOWN }), ({ data, next }) => (data.length ? [
    grid([
      { title: 'Time', cell: ({ time }) => moment(time) },
      { title: 'Who', cell: ({ username }) => username },
      { title: 'What', cell: ({ action: done, target }) => [done, ' ', target && h('span.id', target)] },
      { title: 'From', class: 'wide', cell: ({ address }) => address },
    ], data, ({ id }) => id),
    h('footer.pages', before && button('Latest', () => go(undefined)), next && button('Earlier', () => go(next))),
  ] : empty('Nobody has changed anything yet', h('p', 'Each change by an administrator is recorded here.'))));
  return area;
}

const account = () => panel('Change password', changePassword,
  h('h2', 'Change your password'),
  password('Current password', 'currentPassword', 'current-password'),
  password('New password', 'newPassword', 'new-password'));

const password = (label, name, autocomplete) =>
  field(label, input(name, { type: 'password', autocomplete, required: true }));

async function changePassword(form) {
  const { token } = await request('POST', 'auth/changePassword', {}, Object.fromEntries(form));
  await startSession(token);
  announce('Your password was changed');
}

const api = () => h('div.panel',
  h('p', 'Everything in this console uses the REST API, so you can script all of it.'),
  h('p', h('a', { href: 'swagger-ui/' }, 'Try the API'), ' in the browser, or read its ',
    h('a', { href: 'v3/api-docs' }, 'OpenAPI document'), '.'));
