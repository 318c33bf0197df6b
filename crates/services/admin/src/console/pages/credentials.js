import { canChange, get, ownTenant, request } from '../api.js';
import { ask, show } from '../forms.js';
import { h } from '../dom.js';
import { count, generatePassword, quote } from '../format.js';
import { live } from '../live.js';
import { table } from '../table.js';
import {
  action, ago, badge, brokerOptions, button, command, empty, field, input, link, notice, prose, select,
} from '../ui.js';
import { connectDevice } from './connect-device.js';
import { importCredentials } from './credential-import.js';

const TYPES = { MQTT_BASIC: 'Password', SCRAM: 'SCRAM', X_509: 'Certificate' };
const ACTIONS = { allow: 'Allow', deny: 'Deny' };
const OPERATIONS = {
  all: 'publish and subscribe',
  publish: 'publish',
  subscribe: 'subscribe',
  receive: 'only receive',
  subscribeLiteral: 'subscribe to exactly',
};
const PATTERN_LISTS = { pubAuthRulePatterns: 'publish', subAuthRulePatterns: 'subscribe' };

export function credentials() {
  const warning = ownTenant() ? null : passwordWarning();
  const list = table({
    path: 'mqtt/client/credentials',
    key: ({ id }) => id,
    order: 'name',
    ascending: true,
    filters: [['textSearch', 'Name']],
    actions: [
      warning && connectDevice(() => [warning, list].forEach((part) => part.refresh())),
      action('New credential', () => edit(null, list.refresh)),
      action('Import', () => importCredentials(list.refresh)),
    ],
    columns: [
      { title: 'Name', sort: 'name', cell: fullName },
      { title: 'For', cell: subject },
      { title: 'Topics', class: 'wide', cell: topics },
      { title: 'Type', class: 'wide', cell: kind },
      { title: 'Open access', cell: ({ openAccess }) => openAccess.map((access) => h('div', `Can ${access}`)) },
      { title: 'Created', class: 'wide', sort: 'createdTime', cell: ({ createdTime }) => ago(createdTime) },
      canChange() && { title: 'Actions', class: 'buttons', cell: (row) => [
        row.credentialsType !== 'X_509' && button('Edit', () => edit(row, list.refresh)),
        button('Delete', () => remove(row, list.refresh)),
      ] },
    ],
    empty: () => empty('There are no credentials',
      h('p', 'Create one for each device, or one for a group of them. It can limit the topics that they use.')),
  });
  return [warning, list];
}

const passwordWarning = () => live(0, () => get('mqtt/auth/providers'), ({ data }) =>
  !data.find(({ type }) => type === 'MQTT_BASIC').enabled && notice('warning',
    'Passwords are not checked. To use credentials, ', link(['access', 'providers'], {}, 'turn on passwords'), '.'));

/** @param {{name: string, realm?: string, tenant?: string}} credential */
function fullName({ name, realm, tenant }) {
  const places = [tenant && !ownTenant() && `tenant ${tenant}`, realm && `realm ${realm}`].filter(Boolean);
  return places.length ? `${name} (${places.join(', ')})` : name;
}

const valueOf = (credential) => JSON.parse(credential.credentialsValue);

/** @param {{credentialsType: string, hasPassword: boolean}} credential */
const kind = ({ credentialsType, hasPassword }) =>
  (credentialsType === 'MQTT_BASIC' && !hasPassword ? badge('warning', 'No password') : TYPES[credentialsType]);

/** @param {{openAccess: string[]}} credential */
const openAccessOf = ({ openAccess }) => (openAccess.length ? `Its clients can ${openAccess.join(', and ')}.` : '');

function subject(credential) {
  const { userName, clientId, certCnPattern } = valueOf(credential);
  return [
    userName && ['user ', h('span.id', userName)],
    userName && clientId && ', ',
    clientId && ['client ', h('span.id', clientId)],
    certCnPattern && ['certificate ', h('span.id', certCnPattern)],
    credential.needsNamedTenant && h('div', 'Logs in as ', h('span.id', `${credential.tenant}:${userName ?? ''}`)),
  ];
}

function topics(credential) {
  const { authRules, authRulesMapping } = valueOf(credential);
  if (Object.keys(authRulesMapping ?? {}).length) return 'by certificate';
  const { rules, pubAuthRulePatterns: publish, subAuthRulePatterns: subscribe } = authRules ?? {};
  if (!rules && !publish && !subscribe) return 'all';
  const total = [rules, publish, subscribe].flatMap((list) => list ?? []).length;
  if (total === 1 && rules?.length) return [`${rules[0].action} `, h('span.id', rules[0].filter)];
  return total ? count(total, 'rule') : 'none';
}

/**
 * Only a credential that has never had rules can allow all topics without them.
 * @param {{authRules?: {rules?: object[], pubAuthRulePatterns?: string[], subAuthRulePatterns?: string[]}}} value
 */
const accessWithoutRules = ({ authRules }) => !Object.values(authRules ?? {}).some(Boolean) && h('label.check',
  h('input', { type: 'checkbox', name: 'openWithoutRules', checked: true }),
  'Without rules, the client can publish and subscribe to all topics');

function edit(credential, onDone) {
  const value = credential ? valueOf(credential) : {};
  const rules = h('div.rules', value.authRules?.rules?.map(ruleRow));
  const patterns = Object.keys(PATTERN_LISTS).flatMap((list) =>
    (value.authRules?.[list] ?? []).map((pattern) => patternRow(list, pattern)));
  const type = credential?.credentialsType ?? 'MQTT_BASIC';
  ask({
    title: credential ? `Edit ${fullName(credential)}` : 'New credential',
    content: [
      field('Name', input('name', { value: credential?.name, required: true }), 'Shown in the list of credentials.'),
      !credential && !ownTenant() && field('Tenant', input('tenant', {}), 'If empty, its clients belong to no tenant.'),
      field('User name', input('userName', { value: value.userName, required: type === 'SCRAM' })),
      type === 'MQTT_BASIC' && field('Client ID', input('clientId', { value: value.clientId }),
        'If empty, the user name is enough.'),
      field('Password', input('password', { value: credential ? '' : generatePassword() }),
        credential ? 'Leave it empty to keep the current one.' : 'This password was randomly generated.'),
      !credential && h('label.check', h('input', { type: 'checkbox', name: 'anyPassword' }),
        'Accept any password instead'),
      h('fieldset', h('legend', 'Topics'),
        accessWithoutRules(value),
        h('p', 'The first matching rule wins.'),
        rules,
        button('Add a rule', () => rules.append(ruleRow({}))),
        patterns.length > 0 && [
          h('p', 'If no rule matches, these regular expressions apply:'),
          h('div.rules', patterns),
        ],
        h('p', prose('All other topics are denied. `${clientId}` and `${username}` stand for the client.'))),
    ],
    submit: credential ? 'Save' : 'Create',
    affected: (form) => credential && disconnectedBy(credential, draft(form, type, value, credential).credentialsValue),
    async run(form) {
      const saved = draft(form, type, value, credential);
      if (!credential && !saved.credentialsValue.password && !form.has('anyPassword')) {
        throw new Error('Enter a password, or choose to accept any password.');
      }
      const stored = await request('POST', 'mqtt/client/credentials', {}, saved);
      onDone();
      if (credential) return `${saved.name} is saved. ${openAccessOf(stored)}`;
      return showCommand(saved, stored);
    },
  });
}

/**
 * New rules apply to connected clients. Any other change of the value disconnects them.
 * @param {{name: string, tenant?: string, credentialsValue: string}} credential
 * @param {{userName?: string, clientId?: string, password?: string, authRules?: object}} next
 */
function disconnectedBy(credential, next) {
  const old = valueOf(credential);
  const hasOtherNames = ['userName', 'clientId'].some((key) => (old[key] ?? '') !== (next[key] ?? ''));
  return next.password || hasOtherNames ? { credentials: [credential.name], tenant: credential.tenant } : null;
}

const ruleRow = ({ action: decision = 'allow', operation = 'all', filter = '' }) => h('div.rule',
  select('action', ACTIONS, decision, { 'aria-label': 'Action' }),
  select('operation', OPERATIONS, operation, { 'aria-label': 'Operation' }),
  input('filter', { value: filter, required: true, 'aria-label': 'Topic filter', placeholder: 'plant/${clientId}/#' }),
  button('Remove', ({ currentTarget }) => currentTarget.parentNode.remove()));

const patternRow = (list, pattern) => h('div.rule.pattern',
  h('span', `Allow ${PATTERN_LISTS[list]} `, h('span.id', pattern)),
  input(list, { type: 'hidden', value: pattern }),
  button('Remove', ({ currentTarget }) => currentTarget.parentNode.remove()));

function draft(form, credentialsType, value, credential) {
  const [actions, operations, filters] = ['action', 'operation', 'filter'].map((name) => form.getAll(name));
  const rules = filters.map((filter, index) => ({ action: actions[index], operation: operations[index], filter }));
  const authRules = rules.length || !form.has('openWithoutRules') ? { rules } : {};
  for (const list of Object.keys(PATTERN_LISTS)) {
    if (value.authRules?.[list]) authRules[list] = form.getAll(list);
  }
  const text = (name) => form.get(name) || undefined;
  return {
    id: credential?.id,
    name: form.get('name'),
    tenant: text('tenant'),
    clientType: credential?.clientType,
    credentialsType,
    hasPassword: form.has('anyPassword') ? false : undefined,
    credentialsValue: {
      userName: text('userName'),
      clientId: text('clientId'),
      password: form.has('anyPassword') ? undefined : text('password'),
      algorithm: value.algorithm,
      authRules: Object.keys(authRules).length ? authRules : undefined,
    },
  };
}

function showCommand({ name, credentialsValue: { userName, clientId, password, authRules } }, stored) {
  const openAccess = openAccessOf(stored);
  const user = stored.needsNamedTenant ? `${stored.tenant}:${userName ?? ''}` : userName;
  const id = clientId ?? 'my-client';
  const rule = authRules?.rules?.find((one) => one.action === 'allow' && ['all', 'publish'].includes(one.operation));
  const topic = (rule?.filter ?? 'test/hello').replace('#', 'hello').replaceAll('+', 'x')
    .replaceAll('${clientId}', id).replaceAll('${username}', userName ?? '');
  const login = [user && `-u ${quote(user)}`, password && `-P ${quote(password)}`].filter(Boolean);
  show(`${name} is ready`,
    openAccess && notice('warning', openAccess),
    stored.needsNamedTenant && h('p', 'Its clients log in as ', h('span.id', user), '.'),
    h('p', 'Try it. The password is not shown again.'),
    command(`mosquitto_pub ${brokerOptions()} -i ${quote(id)} ${login.join(' ')} -t ${quote(topic)} -q 1 -m hello`));
}

const remove = ({ id, name, tenant }, onDone) => ask({
  title: `Delete ${fullName({ name, tenant })}?`,
  content: h('p', 'Clients that use this credential are disconnected, and cannot connect again with it.'),
  submit: 'Delete',
  affected: () => ({ credentials: [name], tenant }),
  danger: true,
  async run() {
    await request('DELETE', `mqtt/client/credentials/${encodeURIComponent(id)}`);
    onDone();
    return `${name} is deleted`;
  },
});
