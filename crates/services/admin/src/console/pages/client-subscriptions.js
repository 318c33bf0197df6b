// The subscriptions of one client, which administrators can change.

import { request } from '../api.js';
import { h } from '../dom.js';
import { count } from '../format.js';
import { ask } from '../forms.js';
import { grid } from '../table.js';
import { action, field, input, link, moment, select } from '../ui.js';

const SHOWN = 20;
const PATH = 'subscription/change';

/** @typedef {{ topicFilter: string, requestedFilter?: string, qos: number, subscribedAt?: number }} Subscription */

/**
 * @param {string} clientId
 * @param {() => void} onDone
 */
const subscribe = (clientId, onDone) => ask({
  title: `Subscribe ${clientId}`,
  content: [
    field('Topic filter', input('topicFilter', { required: true }), 'The topic rules of the client still apply.'),
    field('QoS', select('qos', { 0: '0', 1: '1', 2: '2' }, '1')),
  ],
  submit: 'Subscribe',
  async run(form) {
    const topicFilter = String(form.get('topicFilter'));
    await request('POST', PATH, {}, { clientId, subscribe: [{ topicFilter, qos: Number(form.get('qos')) }] });
    onDone();
    return `Subscribed to ${topicFilter}`;
  },
});

/**
 * @param {string} clientId
 * @param {string} topicFilter
 * @param {() => void} onDone
 */
const unsubscribe = (clientId, topicFilter, onDone) => ask({
  title: `Unsubscribe ${clientId}?`,
  content: h('p', 'It gets no new messages for ', h('span.id', topicFilter), ', and is not told.'),
  submit: 'Unsubscribe',
  danger: true,
  async run() {
    await request('POST', PATH, {}, { clientId, unsubscribe: [topicFilter] });
    onDone();
    return `Unsubscribed from ${topicFilter}`;
  },
});

/**
 * @param {{ clientId: string, subscriptions: Subscription[] }} session
 * @param {() => void} onDone
 */
export function subscriptionSection({ clientId, subscriptions }, onDone) {
  /** @type {{ title: string, class?: string, cell: (subscription: Subscription) => unknown }[]} */
  const columns = [
    {
      title: 'Topic filter',
      cell: ({ topicFilter, requestedFilter }) =>
        [h('span.id', topicFilter), requestedFilter && [', rewritten from ', h('span.id', requestedFilter)]],
    },
    { title: 'Since', cell: ({ subscribedAt }) => subscribedAt && moment(subscribedAt) },
    { title: 'QoS', class: 'number', cell: ({ qos }) => qos },
    {
      title: 'Actions', class: 'buttons',
      cell: ({ topicFilter }) => action('Remove', () => unsubscribe(clientId, topicFilter, onDone)),
    },
  ];
  const rest = subscriptions.length - SHOWN;
  return h('section',
    h('header.section', h('h2', 'Subscriptions'), action('Add subscription', () => subscribe(clientId, onDone))),
    subscriptions.length > 0
      ? grid(columns, subscriptions.slice(0, SHOWN), (/** @type {Subscription} */ { topicFilter }) => topicFilter)
      : h('p', 'None'),
    rest > 0 && h('p', link(['topics', 'subscriptions'], { clientId }, `Show ${count(rest, 'more subscription')}`)));
}
