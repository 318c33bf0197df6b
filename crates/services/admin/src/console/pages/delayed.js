// The messages that were published to $delayed/<seconds>/<topic> and are not due yet.

import { get, request } from '../api.js';
import { h } from '../dom.js';
import { bytes, count } from '../format.js';
import { ask, show } from '../forms.js';
import { live } from '../live.js';
import { decode, payload } from '../payload.js';
import { address } from '../router.js';
import { grid } from '../table.js';
import { action, button, clientLink, empty, facts, link, lookup, moment, topicLink } from '../ui.js';

/**
 * @typedef {{ id: string, topic: string, publisher: string, dueAt: number, payloadSize: number }} Delayed
 * @typedef {{ data: Delayed[], nextCursor: string | null, totalElements: number, bytes: number, maxBytes: number }} Page
 */

/** @param {string} id */
async function view(id) {
  const message = await get('delayed-message', { id });
  show(message.topic,
    facts(
      ['From', clientLink(message.publisher)],
      ['Received', moment(message.receivedAt)],
      ['Due', moment(message.dueAt)],
      ['Options', `QoS ${message.qos}${message.retain ? ', retained' : ''}`]),
    payload(decode(message.payload), message.payloadSize, message.decoded));
}

/**
 * @param {Delayed} message
 * @param {() => void} onDone
 */
const cancel = ({ id, topic }, onDone) => ask({
  title: `Delete the delayed message for ${topic}?`,
  content: [h('p', 'It will not be published, and its publisher is not told.')],
  submit: 'Delete',
  danger: true,
  async run() {
    await request('DELETE', 'delayed-message', { id });
    onDone();
    return 'Deleted the message';
  },
});

/**
 * @param {string} publisher
 * @param {() => void} onDone
 */
const cancelAll = (publisher, onDone) => ask({
  title: `Delete all delayed messages from ${publisher}?`,
  content: [h('p', 'They will not be published, and their publisher is not told.')],
  submit: 'Delete all',
  danger: true,
  async run() {
    const { cancelled } = await request('DELETE', 'delayed-messages', { publisher });
    onDone();
    return `Deleted ${count(cancelled, 'message')}`;
  },
});

/** @param {string} publisher */
function showPublisher(publisher) {
  location.hash = address(['topics', 'delayed'], { publisher });
}

/** @param {{ publisher?: string }} query */
export function delayed({ publisher: from }) {
  let cursor = '';
  /** @param {string} after */
  const go = (after) => {
    cursor = after;
    area.refresh();
  };
  /** @type {{ title: string, class?: string, cell: (message: Delayed) => unknown }[]} */
  const columns = [
    { title: 'Due', cell: ({ dueAt }) => moment(dueAt) },
    { title: 'Topic', cell: ({ topic }) => topicLink(topic) },
    { title: 'From', class: 'wide', cell: ({ publisher }) => clientLink(publisher) },
    { title: 'Size', class: 'wide', cell: ({ payloadSize }) => bytes(payloadSize) },
    {
      title: 'Actions',
      class: 'buttons',
      cell: (message) => [action('Show', () => view(message.id)), action('Delete', () => cancel(message, () => go(cursor)))],
    },
  ];
  /** @param {Page} page */
  const content = (page) => (page.totalElements === 0
    ? empty(from ? `No delayed messages from ${from}` : 'No delayed messages',
      h('p', 'A message to ', h('code', '$delayed/60/lamp/off'), ' waits here, and is published to ', h('code', 'lamp/off'), ' after 60 seconds.'))
    : [
      from
        ? h('div.toolbar',
          h('p', `${count(page.totalElements, 'message')} from `, clientLink(from)),
          h('div.actions', action('Delete all', () => cancelAll(from, () => go('')))))
        : h('p', `${count(page.totalElements, 'message')}, using ${bytes(page.bytes)} of ${bytes(page.maxBytes)}.`),
      grid(columns, page.data, (/** @type {Delayed} */ { id }) => id),
      h('footer.pages',
        cursor !== '' && button('First', () => go('')),
        page.nextCursor !== null && button('Later', () => go(page.nextCursor ?? ''))),
    ]);
  const area = live(5, () => get('delayed-messages', { publisher: from, cursor, pageSize: 50 }), content);
  return [
    from && h('p.next', link(['topics', 'delayed'], {}, '← All publishers')),
    lookup('Publisher', { value: from, placeholder: 'Client ID', required: true }, 'Search', showPublisher),
    area,
  ];
}
