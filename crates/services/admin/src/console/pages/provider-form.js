// The form that configures the JWT or the HTTP provider.

import { get, request } from '../api.js';
import { h } from '../dom.js';
import { ask } from '../forms.js';
import { field, input, notice, select } from '../ui.js';

/**
 * @typedef {object} Setting
 * @property {string} path Its place in the configuration, with dots.
 * @property {string} label
 * @property {'secret' | 'number' | 'text' | 'lines' | 'pairs'} [kind] Default: one line.
 * @property {Record<string, string>} [choices]
 * @property {[string, string]} [when] It applies only if the setting at this path has this value.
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

/** @type {Record<string, Setting[]>} */
const SETTINGS = {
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
  if (choices) return select(path, choices, value, {});
  switch (kind) {
    case 'text': return area([value]);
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
      box.hidden = Boolean(parent && (parent.box.hidden || parent.element.value !== when?.[1]));
    }
  };
  showRelevant();
  ask({
    title: `Configure “${title}”`,
    content: [
      stored.source === 'SETTINGS' && notice('warning', 'This replaces all settings of the provider, on all nodes.'),
      h('p', 'Changes apply to new logins. Connected clients keep their permissions until you turn the provider off.'),
      h('div', { onchange: showRelevant }, rows.map(({ box }) => box)),
    ],
    submit: 'Save',
    async run() {
      /** @type {Record<string, any>} */
      const configuration = {};
      for (const { setting, element } of rows.filter(({ box }) => !box.hidden)) {
        const names = setting.path.split('.');
        const parent = names.slice(0, -1).reduce((object, name) => (object[name] ??= {}), configuration);
        parent[names[names.length - 1]] = parse(setting, element.value);
      }
      await request('POST', 'mqtt/auth/provider', {}, { type, configuration });
      onSaved();
      return `“${title}” is configured`;
    },
  });
}
