// Where past messages went, and why a client did not get them.

import { DROP_REASONS } from '../advice.js';
import { get } from '../api.js';
import { h } from '../dom.js';
import { bytes, number } from '../format.js';
import { live } from '../live.js';
import { decodedText, decoding } from '../payload.js';
import { address } from '../router.js';
import { grid } from '../table.js';
import { badge, clientLink, empty, facts, field, icon, input, link, moment, notice, prose, topicLink } from '../ui.js';
import { deliveries } from './deliveries.js';
import { timeInput } from './message-search.js';

/**
 * @typedef {{ id: string, time: number, topic: string, publisher: string, qos: number, retain: boolean,
 *   publisherName: string, will: boolean, payloadSize: number, payload?: string, encoding?: string,
 *   decoded?: import('../payload.js').Decoded }} Message
 * @typedef {{ clientId: string, name: string, topicFilter: string, qos: number | null, outcome: string,
 *   reason: keyof typeof DROP_REASONS | null, sentence: string }} Recipient
 * @typedef {{ time: number, count: number, sentence: string }} Refusal
 * @typedef {{ summary: string, outcome: string | null, message: Message | null, recipients: Recipient[],
 *   refusals: Refusal[], notes: string[] }} Explanation
 */

const INTEGRATION = '$integration/';
const REFRESH_SECONDS = 5;

/** @type {Record<string, [tone: string, label: string] | undefined>} */
const OUTCOMES = {
  ACKNOWLEDGED: ['ok', 'Acknowledged'],
  SENT: ['ok', 'Sent'],
  WAITING: ['warning', 'Waiting'],
  UNACKNOWLEDGED: ['warning', 'Not acknowledged'],
  REJECTED: ['error', 'Rejected'],
  EXPIRED: ['error', 'Expired'],
  DROPPED: ['error', 'Dropped'],
  DENIED: ['error', 'Denied'],
  OFFLINE: ['error', 'Offline'],
  OTHER_MEMBER: ['muted', 'Another member'],
  NO_LOCAL: ['muted', 'No Local'],
  FILTERED: ['muted', 'Left out'],
  UNKNOWN: ['muted', 'Unknown'],
};

/**
 * @param {string} id
 * @param {string} name
 */
const who = (id, name) =>
  (id.startsWith(INTEGRATION) ? link(['integrations', id.slice(INTEGRATION.length)], {}, h('span.id', name)) : clientLink(id));

/** @type {{ title: string, class?: string, cell: (recipient: Recipient) => unknown }[]} */
const RECIPIENTS = [
  { title: 'Client', cell: ({ clientId, name }) => who(clientId, name) },
  { title: 'Filter', class: 'wide', cell: ({ topicFilter }) => h('span.id', topicFilter) },
  { title: 'QoS', class: 'wide', cell: ({ qos }) => qos ?? '–' },
  { title: 'Outcome', class: 'wide', cell: ({ outcome }) => badge(...OUTCOMES[outcome] ?? ['muted', outcome]) },
  { title: 'What happened', class: 'sentence', cell: ({ sentence }) => sentence },
];

/** @type {{ title: string, class?: string, cell: (refusal: Refusal) => unknown }[]} */
const REFUSALS = [
  { title: 'Last time', cell: ({ time }) => moment(time) },
  { title: 'Count', class: 'number', cell: ({ count }) => number(count) },
  { title: 'What happened', class: 'sentence', cell: ({ sentence }) => sentence },
];

/** @param {Record<string, string | undefined>} query */
export function explain(query) {
  const { message, topic, clientId, since, until } = query;
  const area = h('div', answers(query));
  /** @param {SubmitEvent & { currentTarget: HTMLFormElement }} event */
  const onsubmit = (event) => {
    event.preventDefault();
    const asked = Object.fromEntries(new FormData(event.currentTarget));
    // The last second is included.
    const period = { since: Date.parse(String(asked.since)), until: Date.parse(String(asked.until)) + 999 };
    const isSameMessage = asked.topic === (topic ?? '') && !asked.since && !asked.until;
    const next = address(['topics', 'explain'], { message: isSameMessage && message, ...asked, ...period });
    if (next === location.hash) area.replaceChildren(answers(query));
    location.hash = next;
  };
  return [
    h('form.search.question', { onsubmit },
      field('Topic', input('topic', { value: topic, placeholder: 'plant/7/temp' })),
      field('Client ID', input('clientId', { value: clientId })),
      field('Since', timeInput('since', since)),
      field('Until', timeInput('until', until)),
      h('button.primary', 'Explain')),
    area,
  ];
}

/** @param {Record<string, string | undefined>} query */
function answers(query) {
  const { message, topic, clientId, since, until } = query;
  if (clientId && !message) {
    return h('div.live', deliveries({ clientId, topic, since, until }),
      topic && h('section', h('h2', 'The newest message'), oneMessage(query)));
  }
  return message || topic ? oneMessage(query) : empty('Where did my message go?',
    h('p', 'Enter a topic to see who got its newest message, or a client ID to see what that client has missed.'));
}

/** @param {Record<string, string | undefined>} query */
function oneMessage({ message, topic, clientId, since, until }) {
  /** @type {Explanation | undefined} */
  let shown;
  const load = async () => {
    // A refresh stays with the same message, although its topic may have a newer one.
    /** @type {Explanation} */
    const loaded = await get('messages/explain', { message: shown?.message?.id ?? message, topic, clientId, since, until });
    shown = { ...loaded, refusals: (shown ?? loaded).refusals };
    return shown;
  };
  const pause = () => (shown?.recipients.some(({ outcome }) => outcome === 'WAITING') ? REFRESH_SECONDS : 0);
  return live(pause, load, (/** @type {Explanation} */ explanation) => view(explanation, clientId));
}

/**
 * @param {Explanation} explanation
 * @param {string} [clientId]
 */
function view({ summary, outcome, message, recipients, refusals, notes }, clientId) {
  const tone = outcome ? (OUTCOMES[outcome]?.[0] ?? 'warning').replace('muted', 'info') : 'info';
  const reason = recipients.find((one) => one.clientId === clientId && one.outcome === outcome)?.reason;
  return [
    h(`div.status.verdict.${tone}`, icon(tone), h('h2', summary), reason && h('p', prose(DROP_REASONS[reason] ?? ''))),
    message && h('section',
      h('header.section', h('h2', 'The message'), link(['topics'], { topic: message.topic }, 'Other messages of this topic')),
      describe(message)),
    recipients.length > 0 && h('section', h('h2', 'Subscriptions that matched at that moment'),
      grid(RECIPIENTS, recipients, (/** @type {Recipient} */ one) => `${one.clientId} ${one.topicFilter}`)),
    refusals.length > 0 && h('section', h('h2', 'Refused messages'),
      grid(REFUSALS, refusals, (/** @type {Refusal} */ { sentence }) => sentence)),
    notes.map((note) => notice('info', note)),
  ];
}

/** @param {Message} message */
function describe({ time, topic, publisher, publisherName, qos, retain, will, payloadSize, payload, encoding, decoded }) {
  const isCut = new TextEncoder().encode(payload).length < payloadSize;
  return h('div.explained.payload',
    facts(
      ['Topic', topicLink(topic)],
      [will ? 'Will of' : 'Published by', who(publisher, publisherName)],
      ['Time', moment(time)],
      ['QoS', `${qos}${retain ? ', retained' : ''}`],
      ['Size', `${bytes(payloadSize)}${encoding === 'BASE64' ? ', binary' : ''}`],
    ),
    decoded?.preview
      ? h('pre.wrapped', { tabindex: 0 }, decodedText(decoded))
      : encoding === 'TEXT' && payload && h('pre.wrapped', { tabindex: 0 }, payload, isCut && '…'),
    decoded && decoding(decoded));
}
