import { canChange, find, get, request } from '../api.js';
import { h, render } from '../dom.js';
import { ask, show } from '../forms.js';
import { count, duration, number } from '../format.js';
import { live } from '../live.js';
import { decode, payload, preview } from '../payload.js';
import { table } from '../table.js';
import {
  action, ago, announce, badge, button, clientLink, empty, facts, field, heading, input, link, notice, problem,
  select, topicLink,
} from '../ui.js';

const STATES = {
  RUNNING: ['ok', 'Running'],
  PAUSED: ['muted', 'Paused'],
  RETRYING: ['warning', 'Waiting to retry'],
  FAILED: ['error', 'Failed'],
};

/** The percentage of the limit at which a warning is shown. */
const NEARLY_FULL = 80;
/** An expected loss of messages is shown as an error if it is less than an hour away. */
const LOSS_IS_NEAR_MS = 3_600_000;

export const integrations = ({ path }) => (path[1] ? details(path[1]) : [heading('Integrations'), list()]);

export const state = ({ status }) => {
  const [tone, text] = STATES[status?.state] ?? ['muted', 'Starting'];
  return badge(tone, text);
};

const waiting = ({ lagMessages, lagMs }) =>
  (lagMessages ? `${count(lagMessages, 'message')}, ${duration(lagMs, 1)}` : 'nothing');

/** When the retention limits will drop waiting messages, or null if no loss is expected. */
function dataLoss({ status }) {
  const ms = status?.timeUntilLossMs ?? null;
  if (ms === null) return null;
  return badge(ms < LOSS_IS_NEAR_MS ? 'error' : 'warning', ms < 1000 ? 'now' : `in about ${duration(ms, 1)}`);
}

// === the list ===

function list() {
  const rates = rateMeter();
  const all = table({
    path: 'integrations',
    key: ({ id }) => id,
    order: 'name',
    ascending: true,
    refresh: 2,
    filters: [['textSearch', 'Name']],
    actions: action('New integration', () => edit(null, all.refresh)),
    columns: [
      { title: 'Name', sort: 'name', cell: ({ id, name }) => link(['integrations', id], {}, name) },
      { title: 'State', cell: state },
      { title: 'Waiting', cell: ({ status }) => status && waiting(status) },
      { title: 'Data loss', class: 'wide', cell: dataLoss },
      { title: 'Per second', class: 'number wide', cell: (row) => number(rates(row)) },
      { title: 'Lost', class: 'number wide', cell: ({ status }) => status && number(status.lost) },
      { title: 'Rejected', class: 'number', cell: ({ deadLetters }) => number(deadLetters) },
      { title: 'Type', class: 'wide', sort: 'type', cell: ({ type }) => type },
    ],
    empty: () => empty('There are no integrations',
      h('p', 'An integration sends messages to another system, for example to an HTTP service. While it is unavailable, ',
        'the messages wait.')),
  });
  return all;
}

/** Returns a function that returns how many messages an integration has sent per second since the last call. */
function rateMeter() {
  const last = new Map();
  return ({ id, status }) => {
    if (!status) return null;
    const now = { at: Date.now(), sent: status.sent };
    const before = last.get(id);
    last.set(id, now);
    if (!before || now.sent < before.sent) return null;
    return (1000 * (now.sent - before.sent)) / Math.max(now.at - before.at, 1);
  };
}

// === one integration ===

function details(id) {
  const rates = rateMeter();
  const path = `integration/${encodeURIComponent(id)}`;
  const control = (name, done) => async () => {
    await request('POST', `${path}/${name}`);
    announce(done);
    main.refresh();
  };
  const main = live(2, () => find(path), (integration) => {
    if (!integration) return empty('This integration does not exist', h('p', link(['integrations'], {}, 'All integrations')));
    const { name, type, enabled, configuration, status, deadLetters } = integration;
    return [
      heading(name,
        action('Edit', () => edit(integration, main.refresh)),
        enabled ? action('Pause', control('pause', 'The integration is paused'))
          : action('Resume', control('resume', 'The integration has resumed')),
        configuration.topicFilters.length > 0 && action('Send an example', () => sendExample(path, configuration)),
        action('Rewind…', () => rewind(path, main.refresh)),
        action('Delete', () => remove(path, name))),
      status?.error && notice(status.state === 'FAILED' ? 'error' : 'warning', status.error,
        status.nextAttempt && [h('br'), `Messages wait. The next attempt is in ${duration(status.nextAttempt - Date.now())}. `,
          action('Try now', async () => { await request('POST', path); main.refresh(); })]),
      status?.limitUsedPercent >= NEARLY_FULL && notice('error',
        `The backlog uses ${status.limitUsedPercent} % of the limit. At 100 %, the oldest messages are lost. `,
        'To keep them, raise the limit, or repair the target.'),
      facts(
        ['State', state(integration)],
        ['Type', type],
        ['Topics', configuration.topicFilters.map((filter) => h('div.id', filter))],
        ['Waiting', status && waiting(status)],
        ['Data loss', status && (dataLoss(integration) ?? 'not expected')],
        ['Sent since startup', status && number(status.sent)],
        ['Sent per second', number(rates(integration))],
        ['Excluded by the settings', status?.skipped],
        ['Retried requests', status?.retries],
        ['Lost because of the limit since startup', status?.lost],
        ['Rejected', deadLetters]),
    ];
  });
  return [
    h('p.back', link(['integrations'], {}, 'Integrations')),
    main, h('h2', 'Rejected messages'), deadLetterList(path, main.refresh),
  ];
}

function deadLetterList(path, onDone) {
  const done = async (method, suffix, query, text) => {
    const { count: changed } = await request(method, `${path}/dead-letters${suffix}`, query);
    announce(`${count(changed, 'message')} ${text}`);
    letters.refresh();
    onDone();
  };
  const send = (query) => done('POST', '/send', query, 'sent');
  const forget = (query) => done('DELETE', '', query, 'deleted');
  const forgetAll = () => ask({
    title: 'Delete all rejected messages?',
    content: h('p', 'The target does not receive them. This cannot be undone.'),
    submit: 'Delete all',
    danger: true,
    run: () => forget({}),
  });
  const letters = table({
    path: `${path}/dead-letters`,
    key: ({ number: key }) => key,
    order: 'rejectedTime',
    refresh: 5,
    filters: [['textSearch', 'Reason, topic or client']],
    actions: [action('Retry rejected messages', () => send({})), action('Delete all', forgetAll)],
    columns: [
      { title: 'Time', cell: ({ rejectedTime }) => ago(rejectedTime) },
      { title: 'Reason', cell: ({ reason }) => h('span.reason', reason) },
      { title: 'Topic', cell: ({ topic }) => topicLink(topic) },
      { title: 'Client', class: 'wide', cell: ({ clientId }) => clientLink(clientId) },
      { title: 'Payload', class: 'wide', cell: (row) => payloadButton(row) },
      canChange() && { title: 'Actions', class: 'buttons', cell: ({ number: key }) => [
        button('Send', () => send({ number: key })),
        button('Delete', () => forget({ number: key })),
      ] },
    ],
    empty: () => h('p.empty', 'Messages that the target rejects appear here with the reason. They do not stop the others.'),
  });
  return letters;
}

const payloadButton = ({ topic, payload: data, payloadSize }) =>
  button(preview(decode(data)).slice(0, 40), () => show(topic, payload(decode(data), payloadSize)));

const remove = (path, name) => ask({
  title: `Delete ${name}?`,
  content: h('p', 'Its waiting messages and the rejected ones are deleted, too.'),
  submit: 'Delete',
  danger: true,
  async run() {
    await request('DELETE', path);
    location.hash = '#/integrations';
    return `${name} is deleted`;
  },
});

const exampleFields = (defaultTopic) => [
  field('Example topic', input('exampleTopic', { placeholder: defaultTopic })),
  field('Example payload', input('examplePayload', { placeholder: '{"temperature":21.5}' })),
];

const exampleQuery = (form) => ({ topic: form.get('exampleTopic'), payload: form.get('examplePayload') });

function testResult(example) {
  const reached = 'The target can be reached';
  if (typeof example.rejected === 'string') {
    return notice('warning', `${reached}, but the example message would be rejected: ${example.rejected}`);
  }
  if (example.skipped === true) return notice('warning', `${reached}, but the condition excludes the example message.`);
  const line = ([name, value]) => `${name}: ${typeof value === 'string' ? value : JSON.stringify(value)}`;
  return notice('ok', `${reached}. For an example message, it would get:`,
    h('pre.wrapped', { tabindex: 0 }, Object.entries(example).map(line).join('\n')));
}

const sendExample = (path, { topicFilters: [filter] }) => ask({
  title: 'Send an example to the real target?',
  content: [
    h('p', 'The target treats the example like a real message: it may store it, act on it, or replace a retained message with it.'),
    ...exampleFields(filter.replace(/[+#]/g, 'example')),
  ],
  submit: 'Send the example',
  danger: true,
  async run(form) {
    await request('POST', `${path}/test`, exampleQuery(form));
    return 'The target has accepted an example message';
  },
});

const PERIODS = {
  1: 'the last hour', 24: 'the last day', 168: 'the last 7 days', all: 'everything that is stored', time: 'since a point in time',
};

/** The start of the chosen period, in milliseconds since 1970. */
function periodStart(form) {
  const period = form.get('period');
  if (period === 'all') return 0;
  return period === 'time' ? new Date(form.get('time')).getTime() : Date.now() - period * 3_600_000;
}

function rewind(path, onDone) {
  const time = input('time', { type: 'datetime-local', step: 1, min: '1970-01-02T00:00' });
  const timeField = h('div.fields', { hidden: true }, field('Since', time, 'In your time zone.'));
  const periodChanged = ({ target }) => {
    time.required = target.value === 'time';
    timeField.hidden = !time.required;
  };
  ask({
    title: 'Send messages again',
    content: [
      h('p', 'The target receives these messages a second time, with the same IDs.'),
      field('Period', select('period', PERIODS, '1', { onchange: periodChanged })),
      timeField,
    ],
    submit: 'Rewind',
    async run(form) {
      await request('POST', `${path}/rewind`, {}, { since: periodStart(form) });
      onDone();
      return 'The messages will be sent again';
    },
  });
}

// === the form ===

/** The minimum settings for each type. */
const EXAMPLES = {
  FILE: { folder: 'plant' },
  MQTT: { host: 'broker.example.com', clientId: 'plant-1-bridge' },
  KAFKA: { bootstrapServers: 'kafka.example.com:9092', topic: 'plant' },
  POSTGRESQL: { host: 'db.example.com', database: 'plant', table: 'measurements' },
};

const FORMATS = {
  SINGLE: 'one message per request',
  JSON_ARRAY: 'many messages, as a JSON array',
  JSON_LINES: 'many messages, as JSON Lines',
};

async function edit(integration, onDone) {
  const types = await get('integration/types');
  const type = integration?.type ?? types[0];
  const { topicFilters = ['#'], ...others } = integration?.configuration ?? {};
  const { restEndpointUrl, requestFormat = integration ? 'SINGLE' : 'JSON_ARRAY', ...client } = others.clientConfiguration ?? {};
  const shown = JSON.stringify({ ...others, clientConfiguration: client }, null, 2);
  const result = h('div', { role: 'status' });
  const test = async ({ currentTarget }) => {
    const form = currentTarget.closest('form');
    if (!form.reportValidity()) return;
    render(result, h('p', 'Connecting…'));
    try {
      const values = new FormData(form);
      const { example } = await request('POST', 'integration/check', exampleQuery(values), draft(values, integration));
      render(result, testResult(example));
    } catch (error) {
      render(result, problem(error));
    }
    result.scrollIntoView({ block: 'nearest' });
  };
  // Without this, Enter would save the integration.
  const testOnEnter = (event) => {
    if (event.key !== 'Enter') return;
    event.preventDefault();
    test(event);
  };
  const http = h('div.fields', { hidden: type !== 'HTTP' },
    field('URL', input('restEndpointUrl', { value: restEndpointUrl, type: 'url', placeholder: 'https://example.com/events' })),
    field('Requests', select('requestFormat', FORMATS, requestFormat, { required: true })));
  const settings = h('textarea', { name: 'others', rows: 6, spellcheck: 'false', onchange: moveToFields }, shown);
  const typeChanged = ({ target }) => {
    http.hidden = target.value !== 'HTTP';
    // The browser validates a hidden input, unless it is disabled.
    for (const control of http.querySelectorAll('input, select')) control.disabled = http.hidden;
    render(result);
    if (!integration) settings.value = JSON.stringify({ clientConfiguration: EXAMPLES[target.value] }, null, 2) ?? '{}';
  };
  ask({
    title: integration ? `Edit ${integration.name}` : 'New integration',
    content: [
      field('Name', input('name', { value: integration?.name, required: true })),
      field('Topics', h('textarea', { name: 'topics', rows: 2, spellcheck: 'false' }, topicFilters.join('\n')),
        'MQTT filters, one per line.'),
      field('Type', select('type', Object.fromEntries(types.map((name) => [name, name])), type,
        { onchange: typeChanged })),
      http,
      field('Other settings', settings,
        'In JSON. Passwords are not shown; those that you do not enter stay as they are, unless the address changes.'),
      h('details', h('summary', 'Example message for the test'),
        h('div.fields', { onkeydown: testOnEnter }, exampleFields('matches the first filter'))),
      button('Test', test), result,
      h('label.check', h('input', { type: 'checkbox', name: 'skipCheck' }), 'Save even if the target cannot be reached'),
    ],
    submit: integration ? 'Save' : 'Create',
    async run(form) {
      const saved = await request('POST', 'integration', { check: String(!form.has('skipCheck')) }, draft(form, integration));
      onDone();
      return `${saved.name} is saved`;
    },
  });
}

/** Moves settings from the JSON text to their own fields, which would otherwise override them. */
function moveToFields({ target }) {
  const fields = target.form.elements;
  let others;
  try {
    others = JSON.parse(target.value);
  } catch {
    return; // `draft` reports the error.
  }
  const move = (object, name, to) => {
    if (object?.[name] === undefined) return;
    to.value = [object[name]].flat().join('\n');
    delete object[name];
    target.value = JSON.stringify(others, null, 2);
  };
  move(others, 'topicFilters', fields.topics);
  move(others?.clientConfiguration, 'restEndpointUrl', fields.restEndpointUrl);
  move(others?.clientConfiguration, 'requestFormat', fields.requestFormat);
}

function draft(form, integration) {
  const topicFilters = form.get('topics').split('\n').map((line) => line.trim()).filter(Boolean);
  let others;
  try {
    others = JSON.parse(form.get('others') || '{}');
  } catch (error) {
    throw new Error(`other settings: ${error.message}`);
  }
  const clientConfiguration = { ...others.clientConfiguration };
  for (const name of ['restEndpointUrl', 'requestFormat']) {
    if (form.get(name) && form.get('type') === 'HTTP') clientConfiguration[name] = form.get(name);
  }
  return {
    id: integration?.id,
    name: form.get('name'),
    type: form.get('type'),
    enabled: integration?.enabled ?? true,
    additionalInfo: integration?.additionalInfo,
    configuration: { ...others, topicFilters, clientConfiguration },
  };
}
