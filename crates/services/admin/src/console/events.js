// The timeline of one client, or of all of them.

import { explain } from './advice.js';
import { get } from './api.js';
import { h } from './dom.js';
import { count, date, time } from './format.js';
import { live } from './live.js';
import { badge, button, clientLink, prose } from './ui.js';

const PAGE_SIZE = 50;
/** Few, because other clients may have the same address. */
const TLS_FAILURES = 5;

export const EVENT_TYPES = {
  CONNECTED: 'Connected',
  DISCONNECTED: 'Disconnected',
  REFUSED: 'Refused',
  TLS_FAILED: 'TLS failed',
  SUBSCRIBED: 'Subscribed',
  SUBSCRIBE_DENIED: 'Subscription denied',
  UNSUBSCRIBED: 'Unsubscribed',
  EVENTS_OMITTED: 'Events omitted',
  QUEUE_EMPTIED: 'Queue emptied',
  QUOTA_REACHED: 'Quota reached',
  MESSAGES_DROPPED: 'Messages dropped',
  SESSION_EXPIRED: 'Session expired',
  SESSION_REMOVED: 'Session ended',
};

const TONES = {
  CONNECTED: 'ok', REFUSED: 'error', SUBSCRIBE_DENIED: 'error', TLS_FAILED: 'error', MESSAGES_DROPPED: 'warning',
};

/** @param {{cleanStart?: boolean, sessionPresent?: boolean}} event */
function sessionStart({ cleanStart, sessionPresent }) {
  if (sessionPresent === undefined) return '';
  if (sessionPresent) return ', and resumed its session';
  return cleanStart ? ', with a clean start' : ', with a new session';
}

function sentence(event) {
  const { type, address, nodeId, username, subscription, topic, count: messages } = event;
  const reason = event.reason && h('bdi', event.reason);
  const from = [address && ` from ${address}`, username && [' as ', h('bdi', username)]];
  const filter = subscription && h('span.id', subscription.topicFilter, subscription.truncated && '…');
  switch (type) {
    case 'CONNECTED': return [from, ` to ${nodeId}`, sessionStart(event)];
    case 'REFUSED': return [reason, ',', from, event.repeats > 1 && ` (${event.repeats} times)`];
    case 'TLS_FAILED': return ['for a client', from, ': ', reason];
    case 'SUBSCRIBED': return ['to ', filter, ` with QoS ${subscription.qos}`, subscription.noLocal && ' and No Local',
      reason && [', but ', h('strong', reason)]];
    case 'SUBSCRIBE_DENIED': return [filter && [filter, ': '], reason];
    case 'UNSUBSCRIBED': return ['from ', filter, reason && [': ', reason]];
    case 'EVENTS_OMITTED': return 'for up to a minute, because the client changes so many subscriptions';
    case 'MESSAGES_DROPPED': return [count(messages, 'message'), topic && [' on ', h('bdi', topic)], ': ', reason];
    default: return reason;
  }
}

function row(event, hasClient) {
  const advice = explain(event);
  return h('li', { 'data-key': event.id },
    h('time', { datetime: new Date(event.time).toISOString() }, time(event.time)),
    h('div',
      badge(TONES[event.type] ?? 'muted', EVENT_TYPES[event.type] ?? event.type), ' ',
      !hasClient && event.clientId && [clientLink(event.clientId), ' '],
      sentence(event),
      advice && h('p.advice', prose(advice))));
}

/** Dropped messages have a list of their own, with one row for each topic and reason. */
async function droppedMessages(clientId) {
  const { data } = await get('dropped-messages', { clientId, exact: true, sortProperty: 'lastTs', pageSize: PAGE_SIZE });
  return data.map((row) => ({
    ...row, id: `${row.reason} ${row.topic} ${row.direction}`, type: 'MESSAGES_DROPPED', time: row.lastTs,
  }));
}

/**
 * A failed handshake has no client ID, so these are the failures of the client's address while it was last offline.
 * @param {string} clientId
 */
async function tlsFailures(clientId) {
  const [left, returned] = await Promise.all(['DISCONNECTED', 'CONNECTED'].map(async (type) =>
    (await get('client-events', { clientId, type, limit: 1 })).data[0]));
  if (!left?.address) return [];
  const until = returned?.time > left.time ? returned.time : Infinity;
  const { data } = await get('client-events', { type: 'TLS_FAILED', address: left.address, limit: TLS_FAILURES });
  return data.filter(({ time: at }) => at >= left.time && at < until);
}

/**
 * A device that keeps retrying gets one row on each page, with its latest attempt.
 * @param {{ clientId?: string, address?: string, username?: string, reason?: string }[]} events
 */
function withoutRepeats(events) {
  const groups = Map.groupBy(events, (it) => JSON.stringify([it.clientId, it.address, it.username, it.reason]));
  return [...groups.values()].map((group) => ({ ...group[0], repeats: group.length }));
}

/** Loads one page of the events that precede the event `before`. `until` is the time of that event. */
async function load({ clientId, type }, before, until) {
  const onlyDropped = type === 'MESSAGES_DROPPED';
  const [events, ...others] = await Promise.all([
    onlyDropped ? { data: [] } : get('client-events', { clientId, type, before, limit: PAGE_SIZE }),
    clientId && (onlyDropped || !type) ? droppedMessages(clientId) : [],
    clientId && (type === 'TLS_FAILED' || !type) ? tlsFailures(clientId) : [],
  ]);
  const since = events.next ? events.data.at(-1).time : 0;
  const rows = type === 'REFUSED' && !clientId ? withoutRepeats(events.data) : events.data;
  const data = [...rows, ...others.flat().filter(({ time: at }) => at >= since && at < until)];
  return { data: data.sort((a, b) => b.time - a.time), next: events.next, since };
}

/**
 * Shows client events, the latest first. `query`: clientId and type. `empty()`: what to show if there
 * are none.
 */
export function timeline(query, empty) {
  let before;
  let until = Infinity;
  const go = (id, time) => {
    before = id;
    until = time;
    area.refresh();
  };
  const area = live(5, () => load(query, before, until), ({ data, next, since }) => {
    if (!data.length && !before) return empty();
    const days = Map.groupBy(data, (event) => date(event.time));
    return [
      [...days].map(([day, events]) => [
        h('p.day', day === date(Date.now()) ? 'Today' : day),
        h('ol.timeline', events.map((event) => row(event, query.clientId))),
      ]),
      h('footer.pages',
        before && button('Latest', () => go(undefined, Infinity)),
        next && button('Earlier', () => go(next, since))),
    ];
  });
  return area;
}
