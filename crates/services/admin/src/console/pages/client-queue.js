// The messages that wait for a client, and its Will.

import { find, request } from '../api.js';
import { h } from '../dom.js';
import { count, duration } from '../format.js';
import { ask, show } from '../forms.js';
import { live } from '../live.js';
import { decode, payload, preview } from '../payload.js';
import { grid } from '../table.js';
import { ago, button, clientLink, clipped, facts, moment, notice, topicLink } from '../ui.js';

const PAGE_SIZE = 10;
const PATH = 'client-session/queue';

/**
 * @typedef {{ topic: string, qos: number, payload: string, payloadSize: number,
 *   decoded?: import('../payload.js').Decoded }} Message
 * @typedef {Message & { sequence: number, publisher: string, receivedAt: number, expiresAt: number | null }} Queued
 */

/** @param {Queued} message */
const view = (message) => show(message.topic,
  facts(
    ['From', clientLink(message.publisher)],
    ['Received', moment(message.receivedAt)],
    ['QoS', message.qos],
    ['Expires', message.expiresAt && moment(message.expiresAt)]),
  payload(decode(message.payload), message.payloadSize, message.decoded));

/** @type {{ title: string, class?: string, cell: (message: Queued) => unknown }[]} */
const COLUMNS = [
  { title: 'Received', cell: ({ receivedAt }) => ago(receivedAt) },
  { title: 'Topic', cell: ({ topic }) => topicLink(topic) },
  { title: 'Payload', class: 'wide', cell: (message) => clipped(message.decoded?.preview ?? preview(decode(message.payload))) },
  { title: 'Actions', class: 'buttons', cell: (message) => button('Show', () => view(message)) },
];

/**
 * The queue's contents, the oldest message first.
 * @param {string} clientId
 */
export function queue(clientId) {
  let after = 0;
  /** @param {number} sequence */
  const go = (sequence) => {
    after = sequence;
    area.refresh();
  };
  /** @param {{ data: Queued[], next: number | null } | null} page */
  const content = (page) => page && [
    grid(COLUMNS, page.data, (/** @type {Queued} */ { sequence }) => sequence),
    h('footer.pages',
      after > 0 && button('Oldest', () => go(0)),
      page.next !== null && button('Newer', () => go(page.next ?? 0))),
  ];
  const area = live(10, () => find(PATH, { clientId, after, limit: PAGE_SIZE }), content);
  area.dataset.key = 'queue';
  return area;
}

/**
 * @param {{ clientId: string, connectionState: string }} session
 * @param {number} waiting
 * @param {() => void} onDone
 */
export const emptyQueue = ({ clientId, connectionState }, waiting, onDone) => ask({
  title: `Empty the queue of ${clientId}?`,
  content: [
    h('p', `This deletes ${count(waiting, 'waiting message')}, and cannot be undone. The subscriptions stay.`),
    connectionState === 'CONNECTED'
      && notice('warning', h('strong', 'This disconnects 1 client.'), ' It can connect again at once.'),
  ],
  submit: 'Empty the queue',
  danger: true,
  async run() {
    let [removed, part] = [0, { removed: 0, kept: 0, hasMore: true }];
    while (part.hasMore) {
      part = await request('DELETE', PATH, { clientId });
      removed += part.removed;
    }
    onDone();
    const kept = part.kept ? `. Kept ${part.kept} of shared groups or open QoS 2 exchanges` : '';
    return `Deleted ${count(removed, 'message')}${kept}`;
  },
});

/** @param {Omit<Message, 'payload'> & { payload: string | null, retain: boolean, delaySeconds: number }} will */
export const willSection = ({ payload: text, ...will }) => h('section',
  h('header.section', h('h2', 'Will'),
    text !== null && button('Show', () => show(will.topic, payload(decode(text), will.payloadSize)))),
  facts(
    ['Topic', topicLink(will.topic)],
    ['Payload', text === null ? 'Hidden: you need the grant for payloads' : clipped(preview(decode(text)))],
    ['Options', [`QoS ${will.qos}`, will.retain && ', retained',
      will.delaySeconds > 0 && `, after ${duration(will.delaySeconds * 1000)}`]]));
