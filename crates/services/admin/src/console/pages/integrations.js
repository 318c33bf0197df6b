import { canChange, find, request } from '../api.js';
import { h } from '../dom.js';
import { ask, show } from '../forms.js';
import { count, duration, number, sentence } from '../format.js';
import { live } from '../live.js';
import { decode, payload, preview } from '../payload.js';
import { table } from '../table.js';
import {
  action, ago, announce, badge, button, clientLink, empty, facts, field, heading, input, link, notice,
  select, topicLink,
} from '../ui.js';
import { edit, exampleFields, exampleQuery } from './integration-form.js';
import { TYPES } from './integration-types.js';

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
  if (status?.rejecting) return badge('error', 'Rejecting');
  const [tone, text] = STATES[status?.state] ?? ['muted', 'Starting'];
  return badge(tone, text);
};

const waiting = ({ lagMessages, lagMs }) =>
  (lagMessages ? count(lagMessages, 'message') + (lagMs ? `, ${duration(lagMs, 1)}` : '') : 'nothing');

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
      { title: 'Type', class: 'wide', sort: 'type', cell: ({ type }) => TYPES[type].title },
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
  return ({ id, type, status }) => {
    if (!status) return null;
    const now = { at: Date.now(), sent: TYPES[type].isSource ? status.received : status.sent };
    const before = last.get(id);
    last.set(id, now);
    if (!before || now.sent < before.sent) return null;
    return (1000 * (now.sent - before.sent)) / Math.max(now.at - before.at, 1);
  };
}

// === one integration ===

/** The filters of the messages that are sent and received. Those of a bridge's `topics` can have a new name. */
function routes({ topicFilters, clientConfiguration: { receiveTopicFilters, topics } }) {
  const [sent, received] = [topicFilters, receiveTopicFilters].map((filters) => (filters || []).map((filter) => [filter, filter]));
  for (const { pattern, direction = 'out', localPrefix = '', remotePrefix = '' } of topics || []) {
    if (direction !== 'in') sent.push([localPrefix + pattern, remotePrefix + pattern]);
    if (direction !== 'out') received.push([remotePrefix + pattern, localPrefix + pattern]);
  }
  return { sent, received };
}

const routeList = (all) => (all.length ? all.map(([from, to]) => h('div.id', from === to ? from : `${from} → ${to}`)) : 'no topics');

/** @type {(integration: Record<string, any>, rate: number | null) => HTMLElement} */
function sourceFacts(integration, rate) {
  const { id, status, deadLetters, configuration: { clientConfiguration: { kafkaTopics, topicName, groupId } } } = integration;
  return facts(
    ['State', state(integration)],
    ['Reads', routeList(kafkaTopics.map((topic) => [topic, topicName]))],
    ['Consumer group', h('span.id', groupId || `sluice-source-${id}`)],
    ['Lag', status && (status.lagMessages ? waiting(status) : 'none')],
    ['Published since startup', status && number(status.received)],
    ['Published per second', number(rate)],
    ['Rejected', deadLetters]);
}

function details(id) {
  const letters = h('div');
  const rates = rateMeter();
  const path = `integration/${encodeURIComponent(id)}`;
  const control = (name, done) => async () => {
    await request('POST', `${path}/${name}`);
    announce(done);
    main.refresh();
  };
  const main = live(2, () => find(path), (integration) => {
    if (!integration) return empty('This integration does not exist', h('p', link(['integrations'], {}, 'All integrations')));
    const { name, type, enabled, configuration, status, deadLetters, unlistedDeadLetters } = integration;
    const { sent, received } = routes(configuration);
    const events = configuration.lifecycleEventTypes ?? [];
    const isBridge = type === 'MQTT';
    const { isSource } = TYPES[type];
    if (!letters.firstChild) letters.append(h('h2', 'Rejected messages'), deadLetterList(path, isSource, () => main.refresh()));
    return [
      heading(name,
        action('Edit', () => edit(integration, main.refresh)),
        enabled ? action('Pause', control('pause', 'The integration is paused'))
          : action('Resume', control('resume', 'The integration has resumed')),
        sent.length + events.length > 0
          && action('Send an example', () => sendExample(path, sent[0]?.[0] ?? `$integration/events/${events[0]}`)),
        action('Rewind…', () => rewind(path, isSource, main.refresh)),
        action('Delete', () => remove(path, name, isSource))),
      h('p', `${TYPES[type].title}: `, h('span.id', TYPES[type].target(configuration.clientConfiguration))),
      status?.error && notice(status.state === 'FAILED' || status.rejecting ? 'error' : 'warning', sentence(status.error),
        status.nextAttempt && [h('br'), `Messages wait. The next attempt is in ${duration(status.nextAttempt - Date.now())}. `,
          action('Try now', async () => { await request('POST', path); main.refresh(); })]),
      status?.limitUsedPercent >= NEARLY_FULL && notice('error',
        `The backlog uses ${status.limitUsedPercent} % of the limit. At 100 %, the oldest messages are lost. `,
        'To keep them, raise the limit, or repair the target.'),
      status?.notices.map((text) => notice('info', sentence(text))),
      isSource ? sourceFacts(integration, rates(integration)) : facts(
        ['State', state(integration)],
        ['Sends', routeList(sent)],
        ['Client events', events.length > 0 && events.map((event) => h('div.id', event))],
        ['Condition', configuration.condition && h('span.id', configuration.condition)],
        ['Receives', isBridge && routeList(received)],
        ['Received since startup', isBridge && status && number(status.received)],
        ['Waiting', status && waiting(status)],
        ['Data loss', status && (dataLoss(integration) ?? 'not expected')],
        ['Sent since startup', status && number(status.sent)],
        ['Sent per second', number(rates(integration))],
        ['Excluded by the settings', status?.skipped],
        ['Retried requests', status?.retries],
        ['Lost since startup', status?.lost],
        ['Rejected since startup', status?.rejected],
        ['Rejected', deadLetters]),
      unlistedDeadLetters > 0 && notice('info', `The list below omits ${count(unlistedDeadLetters, 'message')} of the clients `,
        'with the most rejections. They stay in the queue, and retrying or deleting all includes them.'),
    ];
  });
  return [
    h('p.back', link(['integrations'], {}, 'Integrations')),
    main, letters,
  ];
}

function deadLetterList(path, isSource, onDone) {
  const change = async (method, suffix, query) => {
    const result = await request(method, `${path}/dead-letters${suffix}`, query);
    letters.refresh();
    onDone();
    return result;
  };
  const send = async (query) => {
    const { count: sent, rejected, excluded } = await change('POST', '/send', query);
    announce([
      `${count(sent, 'message')} sent`,
      rejected > 0 && `${number(rejected)} rejected again`,
      excluded > 0 && `${number(excluded)} kept because the settings exclude them`,
    ].filter(Boolean).join(', '));
  };
  const forget = (title, submit, query) => ask({
    title,
    content: h('p', 'The target does not receive deleted messages. This cannot be undone.'),
    submit,
    danger: true,
    run: async () => `${count((await change('DELETE', '', query)).count, 'message')} deleted`,
  });
  const forgetAll = async () => {
    const { deadLetters } = await request('GET', path);
    forget(`Delete ${count(deadLetters, 'rejected message')}?`, 'Delete all', {});
  };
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
      { title: 'Topic', cell: ({ topic }) => (isSource ? h('span.id', topic) : topicLink(topic)) },
      { title: isSource ? 'Record' : 'Client', class: 'wide', cell: ({ clientId }) => (isSource ? clientId : clientLink(clientId)) },
      { title: 'Payload', class: 'wide', cell: (row) => ('payload' in row ? payloadButton(row) : h('span.muted', 'Hidden')) },
      canChange() && { title: 'Actions', class: 'buttons', cell: ({ number: key }) => [
        button('Send', () => send({ number: key })),
        button('Delete', () => forget('Delete this rejected message?', 'Delete', { number: key })),
      ] },
    ],
    empty: () => h('p.empty', isSource ? 'Records that cannot be published' : 'Messages that the target rejects',
      ' appear here with the reason. They do not stop the others.'),
  });
  return letters;
}

const payloadButton = ({ topic, payload: data, payloadSize, decoded }) =>
  button((decoded?.preview ?? preview(decode(data))).slice(0, 40), () => show(topic, payload(decode(data), payloadSize, decoded)));

const remove = (path, name, isSource) => ask({
  title: `Delete ${name}?`,
  content: h('p', isSource ? 'Its rejected messages are deleted, too. Kafka keeps its records.'
    : 'Its waiting messages and the rejected ones are deleted, too.'),
  submit: 'Delete',
  danger: true,
  async run() {
    await request('DELETE', path);
    location.hash = '#/integrations';
    return `${name} is deleted`;
  },
});

const sendExample = (path, filter) => ask({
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

function rewind(path, isSource, onDone) {
  const time = input('time', { type: 'datetime-local', step: 1, min: '1970-01-02T00:00' });
  const timeField = h('div.fields', { hidden: true }, field('Since', time, 'In your time zone.'));
  const periodChanged = ({ target }) => {
    time.required = target.value === 'time';
    timeField.hidden = !time.required;
  };
  ask({
    title: 'Send messages again',
    content: [
      h('p', isSource ? 'Subscribers receive all records of this period, even those that they have already received.'
        : 'The target receives these messages a second time, with the same IDs.'),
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
