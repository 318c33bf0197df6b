// The authentication providers: which are on, and in which order the broker asks them.

import { canChange, get, request } from '../api.js';
import { h } from '../dom.js';
import { ask } from '../forms.js';
import { warningFor } from '../impact.js';
import { live } from '../live.js';
import { badge, button, notice, prose } from '../ui.js';
import { testDatabaseLogin } from './database-test.js';
import { configureProvider, isConfigurable } from './provider-form.js';

const PROVIDERS = {
  MQTT_BASIC: ['Passwords', 'User names, client IDs and passwords from “Credentials”.'],
  X_509: ['Client certificates', 'Certificates that a TLS listener has verified.'],
  JWT: ['JSON Web Tokens', 'A signed token instead of the password.'],
  HTTP: ['HTTP service', 'Your own service decides.'],
  DATABASE: ['Database', 'Users and topic rules from PostgreSQL, MySQL or Redis.'],
  SCRAM: ['SCRAM', 'For MQTT 5 clients that prove their password without sending it.'],
};

const ANONYMOUS = {
  true: 'Clients without credentials can connect from anywhere, and use all topics.',
  loopback: 'Clients without credentials can connect from the same machine, as long as everything above is off.',
  false: 'Clients without credentials are refused.',
};

const WITHOUT_PROVIDER = {
  true: 'Everybody can then connect with any password, and use all topics.',
  loopback: 'Only clients on the same machine can then connect. They need no password, and can use all topics.',
  false: 'No client can then connect.',
};

export function providers() {
  const load = () => Promise.all([get('mqtt/auth/providers'), get('settings')]);
  const list = live(0, load, ([{ data }, settings]) => {
    const anonymous = settings.data.find(({ key }) => key === 'security.allow-anonymous').value;
    const missing = Object.keys(PROVIDERS).filter((type) => !data.some((provider) => provider.type === type));
    const enabled = data.filter((provider) => provider.enabled).map(({ type }) => type);
    const select = async (types) => {
      await request('PUT', 'mqtt/auth/providers', {}, { enabled: types });
      list.refresh();
    };
    const reset = async () => {
      await request('DELETE', 'mqtt/auth/providers');
      list.refresh();
    };
    const refresh = () => list.refresh();
    return [
      h('p', 'The broker tries the providers in this order. The first one that accepts or refuses a client decides.'),
      h('ol.providers',
        data.map((provider) => configured(provider, enabled, anonymous, select, refresh)),
        missing.map((type) => incomplete(type, refresh))),
      canChange() && data.some((provider) => provider.enabled !== provider.enabledBySettings)
        && notice('info', 'This selection overrides the settings. ',
          button('Use the settings', () => useSettings(data, anonymous, reset))),
      notice(anonymous === 'true' ? 'warning' : 'info',
        ANONYMOUS[anonymous], prose(' This is `security.allow-anonymous`.')),
    ];
  });
  return list;
}

function configured({ type, enabled: isOn, createdTime }, enabled, anonymous, select, refresh) {
  const [title, description] = PROVIDERS[type] ?? [type, ''];
  const others = enabled.filter((other) => other !== type);
  const position = enabled.indexOf(type);
  const earlier = others.toSpliced(position - 1, 0, type);
  return h('li', h('h2', title), badge(isOn ? 'ok' : 'muted', isOn ? 'On' : 'Off'),
    h('p', description),
    canChange() && h('div',
      isOn
        ? button('Turn off', () => turnOff(type, title, !others.length && WITHOUT_PROVIDER[anonymous], () => select(others)))
        : button('Turn on', () => turnOn(title, !enabled.length, () => select([...enabled, type]))), ' ',
      position > 0 && type !== 'SCRAM' && button('Ask earlier', () => select(earlier)), ' ',
      isConfigurable(type) && button('Configure', () => configureProvider(type, title, refresh)), ' ',
      type === 'DATABASE' && button('Test a login', testDatabaseLogin), ' ',
      createdTime > 0 && button('Delete configuration', () => deleteConfiguration(type, title, refresh))));
}

/** @type {(type: string, refresh: () => void) => HTMLElement} */
const incomplete = (type, refresh) => {
  const [title, description] = PROVIDERS[type];
  return h('li', h('h2', title), badge('muted', 'Off'), h('p', description),
    canChange() && h('div', button('Configure', () => configureProvider(type, title, refresh))));
};

/** @type {(type: string, title: string, refresh: () => void) => void} */
const deleteConfiguration = (type, title, refresh) => ask({
  title: `Delete the configuration of “${title}”?`,
  content: h('p', prose(`Each node then uses its settings in \`security.mqtt.${type.toLowerCase()}\` again.`)),
  submit: 'Delete',
  affected: () => (type === 'DATABASE' ? null : { providers: [type] }),
  danger: true,
  async run() {
    await request('DELETE', `mqtt/auth/provider/${type}`);
    refresh();
    return 'The configuration is deleted';
  },
});

/**
 * Asks first if the first provider would lock out connected clients.
 * @param {string} title
 * @param {boolean} isFirst
 * @param {() => Promise<void>} enable
 */
async function turnOn(title, isFirst, enable) {
  const warning = isFirst && await warningFor({ anonymous: true });
  if (!warning) return enable();
  return ask({ title: `Turn on “${title}”?`, content: notice('warning', warning), submit: 'Turn on', run: enable });
}

const turnOff = (type, title, consequence, disable) => ask({
  title: `Turn off “${title}”?`,
  content: h('p', 'Clients that have logged in this way are disconnected, and cannot log in this way again. ',
    consequence),
  submit: 'Turn off',
  affected: () => ({ providers: [type] }),
  danger: true,
  async run() {
    await disable();
    return `“${title}” is off`;
  },
});

/**
 * Says what the settings would change, and asks before it applies them.
 * @param {{type: string, enabled: boolean, enabledBySettings: boolean}[]} states
 * @param {string} anonymous The value of `security.allow-anonymous`.
 * @param {() => Promise<void>} reset
 */
function useSettings(states, anonymous, reset) {
  const changes = states.filter(({ enabled, enabledBySettings }) => enabled !== enabledBySettings);
  ask({
    title: 'Use the settings?',
    content: [
      changes.map(({ type, enabled }) => h('p', `“${PROVIDERS[type]?.[0] ?? type}” is turned `,
        enabled ? 'off. Clients that have logged in this way are disconnected.' : 'on.')),
      !states.some(({ enabledBySettings }) => enabledBySettings) && h('p', WITHOUT_PROVIDER[anonymous]),
    ],
    submit: 'Use the settings',
    affected: () => ({
      providers: changes.filter(({ enabled }) => enabled).map(({ type }) => type),
      anonymous: !states.some(({ enabled }) => enabled),
    }),
    danger: changes.some(({ enabled }) => enabled),
    async run() {
      await reset();
      return 'The settings apply';
    },
  });
}
