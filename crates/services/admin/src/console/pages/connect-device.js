// Connects a device: turns passwords on, creates a credential, shows a command, and waits.

import { get, ownTenant, request } from '../api.js';
import { h } from '../dom.js';
import { generatePassword, quote } from '../format.js';
import { ask, show } from '../forms.js';
import { live } from '../live.js';
import { action, clientLink, command, facts, field, input, notice, prose, select } from '../ui.js';

const ACCESS = { own: 'Only its own: devices/NAME/#', all: 'All topics' };
const TRANSPORTS = new Map([['ssl', 'MQTT over TLS'], ['tcp', 'MQTT'], ['wss', 'WebSocket over TLS'], ['ws', 'WebSocket']]);

/**
 * @typedef {{ type: string, host: string, port: string, needsCertificate: boolean }} Listener
 * @typedef {{ name: string, user: string, password: string, createdTime: number }} Device
 * @typedef {{ type: string, time: number, clientId: string, username?: string, address?: string, reason?: string }} Event
 */

/** @param {() => void} [onDone] */
export const connectDevice = (onDone) => action('Connect a device', () => begin(onDone));

/** @param {() => void} [onDone] */
async function begin(onDone) {
  // Providers and listeners are the operator's.
  const [providers, settings] = ownTenant() ? [] : await Promise.all([get('mqtt/auth/providers'), get('settings')]);
  /** @type {{ type: string, enabled: boolean }[]} */
  const states = providers?.data ?? [{ type: 'MQTT_BASIC', enabled: true }];
  const hasPasswords = states.some(({ type, enabled }) => type === 'MQTT_BASIC' && enabled);
  /** @type {string | undefined} Set if only turning passwords on has failed. */
  let id;
  ask({
    title: 'Connect a device',
    content: [
      field('Device name', input('name', { required: true, placeholder: 'sensor-1' }), 'Its user name and client ID.'),
      field('Topics', select('access', ACCESS, 'own'), 'You can change this later in “Access control”.'),
      !hasPasswords && h('p', 'This also turns passwords on.'),
    ],
    submit: 'Create',
    affected: () => (states.some(({ enabled }) => enabled) ? null : { anonymous: true }),
    /** @param {FormData} form */
    async run(form) {
      const [name, password] = [String(form.get('name')).trim(), generatePassword()];
      if (!/^[^/+#$]+$/.test(name)) throw new Error('Enter a name without /, +, # and $');
      const filter = form.get('access') === 'all' ? '#' : `devices/${name}/#`;
      const authRules = { rules: [{ action: 'allow', operation: 'all', filter }] };
      const credential = { id, name, credentialsValue: { clientId: name, userName: name, password, authRules } };
      const saved = await request('POST', 'mqtt/client/credentials', {}, credential);
      id = saved.id;
      if (providers) await request('POST', 'mqtt/auth/provider/MQTT_BASIC/enable');
      onDone?.();
      const user = saved.needsNamedTenant ? `${saved.tenant}:${name}` : name;
      const device = { name, user, password, createdTime: saved.createdTime };
      showInstructions(device, settings && findListener(settings.data));
    },
  });
}

/**
 * The best listener that accepts the new credential: one with TLS, unless it requires a client certificate.
 * @param {{ key: string, value: string }[]} settings
 * @returns {Listener | undefined}
 */
function findListener(settings) {
  const values = new Map(settings.map(({ key, value }) => [key, value]));
  const listeners = settings.flatMap(({ key, value: port }) => {
    const name = key.match(/^listener\.([^.]+)\.bind_port$/)?.[1];
    const setting = (/** @type {string} */ last) => values.get(`listener.${name}.${last}`) ?? '';
    const limits = ['realm', 'mount_point', 'tenant', 'tenant_separator', 'tenant_domain', 'tenant_certificate_field'];
    const takesPassword = !limits.some(setting) && /^$|basic/i.test(setting('auth_providers'));
    if (!name || setting('enabled') === 'false' || !takesPassword) return [];
    const host = /^(0\.0\.0\.0|\[?::]?|)$/.test(setting('bind_address')) ? location.hostname : setting('bind_address');
    const needsCertificate = /required/i.test(setting('client_auth'));
    return [{ type: setting('type') || name, host: host.replace(/[[\]]/g, ''), port, needsCertificate }];
  });
  const ranked = [...TRANSPORTS.keys()].flatMap((wanted) => listeners.filter(({ type }) => type === wanted));
  return ranked.find(({ needsCertificate }) => !needsCertificate) ?? ranked[0];
}

/**
 * @param {Device} device
 * @param {Listener | undefined} listener
 */
function showInstructions(device, listener) {
  const { name, user, password } = device;
  const topic = `devices/${name}/hello`;
  const isTls = listener?.type === 'ssl';
  const options = { h: listener?.host, p: listener?.port, i: name, u: user, P: password, t: topic, q: '1', m: 'hello' };
  const words = Object.entries(options).map(([option, value]) => `-${option} ${quote(value ?? '')}`);
  show(`Connect ${name}`,
    h('p', 'Enter these values in the device. The password is not shown again.'),
    facts(
      ['Host', listener?.host], ['Port', listener?.port], ['Protocol', listener && TRANSPORTS.get(listener.type)],
      ['Client ID', h('code', name)], ['User name', h('code', user)],
      ['Password', h('code', password)], ['Topic', h('code', topic)]),
    listener && /^(localhost|127\..*|::1)$/.test(listener.host) && h('p',
      'This host works only on the broker’s machine. Another device needs the broker’s name in the network',
      isTls ? ', which must be in the broker’s certificate.' : '.'),
    (isTls || listener?.type === 'tcp') && [
      h('p', 'Or try it in a terminal.', isTls && prose(' `ca.pem` is the certificate of the broker’s CA.')),
      command(`mosquitto_pub ${words.join(' ')}${isTls ? ' --cafile ca.pem' : ''}`),
    ],
    !listener && (ownTenant() ? notice('info', 'Use the host and the port that the broker’s operator has given you.')
      : notice('warning', 'No network listener accepts this password. Check the settings of the listeners.')),
    h('div', { role: 'status' }, progress(device)));
}

/**
 * The history also shows a device that has already left again, or that uses another client ID.
 * @param {Device} device
 */
function progress({ name, createdTime }) {
  /** @type {Event | undefined} */
  let connected;
  const load = async () => {
    const pages = await Promise.all([get('client-events', { clientId: name }), get('client-events', { limit: 200 })]);
    /** @type {Event[]} */
    const events = pages.flatMap(({ data }) => data).filter(({ time }) => time >= createdTime);
    connected = events.find(({ type, username }) => type === 'CONNECTED' && username === name);
    return events.find(({ type, clientId, username }) => type === 'REFUSED' && [clientId, username].includes(name))
      ?? events.find(({ type }) => type === 'TLS_FAILED');
  };
  return live(() => (connected ? 0 : 1), load, (/** @type {Event | undefined} */ failure) => {
    if (connected) return notice('ok', clientLink(connected.clientId), ' has connected.');
    if (!failure) return notice('info', 'Waiting for the device…');
    const hasOtherId = failure.username === name && failure.clientId !== name;
    const reason = hasOtherId ? `its client ID must be ${name}` : failure.reason;
    return notice('warning', `An attempt from ${failure.address ?? 'this machine'} failed: ${reason}. Still waiting…`);
  });
}
