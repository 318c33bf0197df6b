// The form that configures the JWT, the HTTP or the database provider.

import { get, request } from '../api.js';
import { h, render } from '../dom.js';
import { ask } from '../forms.js';
import { button, field, input, notice, problem, select } from '../ui.js';
import { runDatabaseTest } from './database-test.js';

/**
 * @typedef {object} Setting
 * @property {string} path Its place in the configuration, with dots.
 * @property {string} label
 * @property {'secret' | 'number' | 'text' | 'lines' | 'pairs' | 'json'} [kind] Default: one line.
 * @property {Record<string, string>} [choices]
 * @property {string[]} [when] It applies only if the setting at this path has one of the values after it.
 * @property {string} [initial]
 * @property {string} [hint]
 */

const VERIFIER = 'jwtVerifierConfiguration';
const KEY = `${VERIFIER}.jwtSignAlgorithmConfiguration`;
const KEPT = 'An empty value keeps the stored one.';
/** @type {[string, string]} */
const WITH_KEY_SET = [`${VERIFIER}.jwtVerifierType`, 'JWKS'];

/** @type {(prefix: string, when?: [string, string]) => Setting[]} */
const serviceLogin = (prefix, when) => {
  const at = `${prefix}credentials`;
  const type = `${at}.type`;
  return [
    { path: `${prefix}headers`, label: 'Headers', kind: 'pairs', when, hint: `One name=value per line. ${KEPT}` },
    { path: type, label: 'Login at the service', when,
      choices: { anonymous: 'None', basic: 'Password', 'cert.PEM': 'Client certificate' } },
    { path: `${at}.username`, label: 'User name', when: [type, 'basic'] },
    { path: `${at}.password`, label: 'Password', kind: 'secret', when: [type, 'basic'], hint: KEPT },
    { path: `${at}.cert`, label: 'Certificate', kind: 'text', when: [type, 'cert.PEM'] },
    { path: `${at}.privateKey`, label: 'Private key', kind: 'text', when: [type, 'cert.PEM'], hint: KEPT },
    { path: `${at}.caCert`, label: 'Trusted CAs', kind: 'text', when, hint: 'PEM text. Default: those of the system.' },
  ];
};

const RULES = 'For clients without their own rules. One regular expression per line; none allows nothing.';
/** @type {Setting[]} */
const DEFAULTS = [
  { path: 'authRules.pubAuthRulePatterns', label: 'May publish to', kind: 'lines', hint: RULES },
  { path: 'authRules.subAuthRulePatterns', label: 'May subscribe to', kind: 'lines', hint: RULES },
  { path: 'defaultClientType', label: 'Client type', choices: { DEVICE: 'Device', APPLICATION: 'Application' } },
];

const WITH_TLS = ['tls', 'verify', 'verify-ca', 'unverified'];
const FIXED_RULES = 'JSON, such as [{"permission": "deny", "action": "all", "topic": "admin/#"}].';
/** @type {Setting[]} */
const DATABASE = [
  { path: 'url', label: 'URL', hint: 'postgres://host:5432/name, mysql://host:3306/name or redis://host:6379/0' },
  { path: 'username', label: 'User name' },
  { path: 'password', label: 'Password', kind: 'secret', hint: KEPT },
  { path: 'tls', label: 'TLS',
    choices: { off: 'Off', verify: 'On', 'verify-ca': 'On, with any host name', unverified: 'On, with any certificate' } },
  { path: 'tlsServerName', label: 'Name of the server', when: WITH_TLS, hint: 'Default: the host in the URL.' },
  { path: 'caCert', label: 'Trusted CAs', kind: 'text', when: WITH_TLS, hint: 'PEM text. Default: those of the system.' },
  { path: 'cert', label: 'Client certificate', kind: 'text', when: WITH_TLS },
  { path: 'privateKey', label: 'Private key', kind: 'text', when: WITH_TLS, hint: KEPT },
  { path: 'convention', label: 'Tables and queries of',
    choices: { emqx: 'EMQX', 'go-auth': 'mosquitto-go-auth', vernemq: 'VerneMQ' } },
  { path: 'loginQuery', label: 'Login query', kind: 'text', hint: 'Empty for VerneMQ, and for go-auth on Redis.' },
  { path: 'superuserQuery', label: 'Superuser query', kind: 'text' },
  { path: 'rulesQuery', label: 'Rules query', kind: 'text' },
  { path: 'tenantColumn', label: 'Column with the tenant', when: ['convention', 'emqx'] },
  { path: 'mountpoint', label: 'Mountpoint', when: ['convention', 'vernemq'] },
  { path: 'hash', label: 'Password hash',
    choices: { auto: 'As each hash says', bcrypt: 'bcrypt', pbkdf2: 'PBKDF2', sha512: 'SHA-512', sha256: 'SHA-256',
      sha: 'SHA-1', md5: 'MD5', plain: 'Plain text' } },
  { path: 'saltPosition', label: 'Salt', when: ['hash', 'sha512', 'sha256', 'sha', 'md5', 'plain'],
    choices: { prefix: 'Before the password', suffix: 'After the password', disable: 'None' } },
  { path: 'saltEncoding', label: 'Salt in go-auth’s PBKDF2', when: ['hash', 'auto'],
    choices: { base64: 'Base64', 'utf-8': 'UTF-8' } },
  { path: 'pbkdf2Mac', label: 'Function', when: ['hash', 'pbkdf2'],
    choices: { sha256: 'SHA-256', sha512: 'SHA-512', sha384: 'SHA-384', sha224: 'SHA-224', sha: 'SHA-1', md5: 'MD5' } },
  { path: 'pbkdf2Iterations', label: 'Iterations', kind: 'number', when: ['hash', 'pbkdf2'] },
  { path: 'superusers', label: 'Superusers', kind: 'json', choices: { true: 'May use all topics', false: 'Follow the rules' } },
  { path: 'noMatch', label: 'If no rule matches', choices: { deny: 'Deny', allow: 'Allow' } },
  { path: 'rulesBefore', label: 'Rules before those of the database', kind: 'json', hint: FIXED_RULES },
  { path: 'rulesAfter', label: 'Rules after those of the database', kind: 'json' },
  { path: 'timeoutMs', label: 'Timeout in milliseconds', kind: 'number' },
  { path: 'poolSize', label: 'Connections per node', kind: 'number' },
  { path: 'cacheTtlMs', label: 'Cache time for rules in milliseconds', kind: 'number' },
  { path: 'recheckIntervalMs', label: 'Milliseconds between checks of a connected client', kind: 'number',
    hint: 'Default: five minutes. 0: never.' },
  { path: 'recheckRate', label: 'Checks per second and node', kind: 'number' },
];

/** @type {Record<string, Setting[]>} */
const SETTINGS = {
  DATABASE,
  JWT: [
    { path: WITH_KEY_SET[0], label: 'Verify with', choices: { ALGORITHM_BASED: 'One key', JWKS: 'A key set (JWKS)' } },
    { path: `${KEY}.algorithm`, label: 'Type of key', when: [WITH_KEY_SET[0], 'ALGORITHM_BASED'],
      choices: { HMAC_BASED: 'Shared secret', PEM_KEY: 'Public key' } },
    { path: `${KEY}.secret`, label: 'Secret', kind: 'secret', when: [`${KEY}.algorithm`, 'HMAC_BASED'],
      hint: `At least 32 bytes. ${KEPT}` },
    { path: `${KEY}.publicPemKey`, label: 'Public key', kind: 'text', when: [`${KEY}.algorithm`, 'PEM_KEY'] },
    { path: `${VERIFIER}.endpoint`, label: 'URL', when: WITH_KEY_SET },
    { path: `${VERIFIER}.refreshInterval`, label: 'Reload interval in seconds', kind: 'number', when: WITH_KEY_SET },
    ...serviceLogin(`${VERIFIER}.`, WITH_KEY_SET),
    { path: 'authClaims', label: 'Required claims', kind: 'pairs',
      hint: 'One per line, such as aud=mqtt, sub=${clientId} or name=${username}.' },
    { path: 'pubAuthRuleClaim', label: 'Claim with publish rules' },
    { path: 'subAuthRuleClaim', label: 'Claim with subscribe rules' },
    { path: 'tenantClaim', label: 'Claim with the tenant', hint: 'If set, every token must name a tenant.' },
    ...DEFAULTS,
    { path: 'clientTypeClaims', label: 'Claims that select the other type', kind: 'pairs' },
  ],
  HTTP: [
    { path: 'restEndpointUrl', label: 'URL', hint: 'A success status with an empty body accepts the client.' },
    { path: 'requestMethod', label: 'Method', choices: { POST: 'POST', GET: 'GET', PUT: 'PUT', PATCH: 'PATCH' } },
    { path: 'requestBody', label: 'Request', kind: 'text',
      initial: '{"clientId": "${clientId}", "username": "${username}", "password": "${password}"}' },
    ...DEFAULTS,
    ...serviceLogin(''),
    { path: 'tenantField', label: 'Field with the tenant', hint: 'If set, every response must name a tenant.' },
    { path: 'readTimeoutMs', label: 'Timeout in milliseconds', kind: 'number' },
    { path: 'maxParallelRequestsCount', label: 'Parallel requests', kind: 'number' },
    { path: 'maxInMemoryBufferSizeInKb', label: 'Largest response in KB', kind: 'number' },
  ],
};

/** @param {string} type */
export const isConfigurable = (type) => type in SETTINGS;

/**
 * @param {Setting} setting
 * @param {any} configuration
 */
function control({ path, kind, choices, initial }, configuration) {
  // The API also accepts the short names `pub` and `sub`.
  const step = (/** @type {any} */ parent, /** @type {string} */ name) =>
    parent?.[name] ?? parent?.[name.replace('AuthRulePatterns', '')];
  const value = path.split('.').reduce(step, configuration) ?? initial;
  const area = (/** @type {string[]} */ lines) => h('textarea', { name: path, spellcheck: 'false' }, lines.join('\n'));
  if (choices) return select(path, choices, String(value), {});
  switch (kind) {
    case 'text': return area([value]);
    case 'json': return area([value && JSON.stringify(value)]);
    case 'lines': return area(value ?? []);
    case 'pairs': return area(Object.entries(value ?? {}).map((pair) => pair.join('=')));
    case 'secret': return input(path, { type: 'password', autocomplete: 'new-password' });
    default: return input(path, { value, type: kind });
  }
}

/**
 * @param {Setting} setting
 * @param {string} text
 */
function parse({ kind, label }, text) {
  const lines = text.split('\n').map((line) => line.trim()).filter(Boolean);
  if (kind === 'lines') return lines;
  if (text === '') return null;
  if (kind === 'number') return Number(text);
  if (kind === 'json') {
    try {
      return JSON.parse(text);
    } catch {
      throw new Error(`${label}: this is not valid JSON`);
    }
  }
  if (kind !== 'pairs') return text;
  return Object.fromEntries(lines.map((line) => {
    const [name, ...value] = line.split('=');
    if (!value.length) throw new Error(`${label}: each line must have the form name=value`);
    return [name.trim(), value.join('=').trim() || null];
  }));
}

/**
 * @param {string} type
 * @param {string} title
 * @param {() => void} onSaved
 */
export async function configureProvider(type, title, onSaved) {
  const stored = await get(`mqtt/auth/provider/${type}`);
  const rows = SETTINGS[type].map((setting) => {
    const element = control(setting, stored.configuration);
    return { setting, element, box: h('div', field(setting.label, element, setting.hint)) };
  });
  const showRelevant = () => {
    for (const { setting: { when }, box } of rows) {
      const parent = rows.find(({ setting }) => setting.path === when?.[0]);
      box.hidden = Boolean(parent && (parent.box.hidden || !when?.includes(parent.element.value, 1)));
    }
  };
  showRelevant();
  const entered = () => {
    /** @type {Record<string, any>} */
    const configuration = {};
    for (const { setting, element } of rows.filter(({ box }) => !box.hidden)) {
      const names = setting.path.split('.');
      const parent = names.slice(0, -1).reduce((object, name) => (object[name] ??= {}), configuration);
      parent[names[names.length - 1]] = parse(setting, element.value);
    }
    return configuration;
  };
  const isDatabase = type === 'DATABASE';
  const result = h('div', { role: 'status' });
  const test = async () => render(result, await runDatabaseTest({ configuration: entered() }).catch(problem));
  ask({
    title: `Configure “${title}”`,
    content: [
      stored.source === 'SETTINGS' && notice('warning', 'This replaces all settings of the provider, on all nodes.'),
      h('p', isDatabase
        ? 'Changes apply to new logins at once, and to connected clients at their next check.'
        : 'After a change, the clients of this provider are disconnected, and log in again.'),
      h('div.fields', { onchange: showRelevant }, rows.map(({ box }) => box)),
      isDatabase && [h('div', button('Test the connection', test)), result],
    ],
    submit: 'Save',
    affected: () => (isDatabase ? null : { providers: [type], atMost: true }),
    async run() {
      await request('POST', 'mqtt/auth/provider', {}, { type, configuration: entered() });
      onSaved();
      return `“${title}” is configured`;
    },
  });
}
