// Tests the login database, and shows the rows that decide about a client.

import { request } from '../api.js';
import { h } from '../dom.js';
import { sentence } from '../format.js';
import { panel, show } from '../forms.js';
import { facts, field, input, notice, prose, select } from '../ui.js';

/**
 * @typedef {Record<string, unknown> | null} Row
 * @typedef {{ allowed: boolean, explanation: string, credential?: string, rule?: string, row?: Row }} Decision
 */

/** @type {Record<string, [string, string]>} */
const RESULTS = {
  AVAILABLE: ['ok', 'The database responds'],
  UNAVAILABLE: ['error', 'The database fails'],
  ACCEPTED: ['ok', 'Login accepted'],
  REFUSED: ['error', 'Login refused'],
  UNKNOWN: ['warning', 'Unknown client'],
};

/** @param {Row} [row] */
const columns = (row) => row && facts(...Object.entries(row).map(([name, value]) =>
  [name, h('code', typeof value === 'string' ? value : JSON.stringify(value))]));

/** @param {Decision} decision */
export const accessDecision = ({ allowed, explanation, credential, rule, row }) =>
  notice(allowed ? 'ok' : 'error', h('strong', allowed ? 'Allowed. ' : 'Denied. '), prose(explanation),
    credential && h('p', 'Credential: ', credential),
    columns(row) ?? (rule && h('p', 'Rule: ', h('code', rule))));

/** @param {{ configuration?: object, client?: object }} body */
export async function runDatabaseTest(body) {
  const reply = await request('POST', 'mqtt/auth/provider/database/test', {}, body);
  const [tone, title] = RESULTS[reply.result];
  return [
    notice(tone, h('strong', `${title}. `), sentence(reply.explanation), columns(reply.loginRow)),
    reply.access && accessDecision(reply.access),
    reply.warnings.map((/** @type {string} */ warning) => notice('warning', sentence(warning))),
  ];
}

/** @param {FormData} form */
async function testClient(form) {
  const client = Object.fromEntries([...form].filter(([, value]) => value));
  const result = h('div.fields', await runDatabaseTest({ client }));
  requestAnimationFrame(() => result.scrollIntoView({ block: 'nearest' }));
  return result;
}

export const testDatabaseLogin = () => show('Test a login', panel('Test', testClient,
  field('Client ID', input('clientId', { required: true })),
  field('User name', input('username', {})),
  field('Password', input('password', { type: 'password', autocomplete: 'new-password' }), 'If empty, it is not checked.'),
  field('Wants to', select('operation', { PUBLISH: 'publish to', SUBSCRIBE: 'subscribe to' }, 'PUBLISH', {})),
  field('Topic', input('topic', {}), 'Optional.'),
  h('details', h('summary', 'Address and certificate'),
    field('IP address', input('address', {})),
    field('Common name', input('commonName', {})))));
