// The timeline of one client, or of all of them.

import { explain } from './advice.js';
import { get } from './api.js';
import { h } from './dom.js';
import { count, date, time } from './format.js';
import { live } from './live.js';
import { badge, button, clientLink, prose } from './ui.js';

const PAGE_SIZE = 50;

export const EVENT_TYPES = {
  CONNECTED: 'Connected',
  DISCONNECTED: 'Disconnected',
  REFUSED: 'Refused',
  MESSAGES_DROPPED: 'Messages dropped',
  SESSION_EXPIRED: 'Session expired',
  SESSION_REMOVED: 'Session ended',
};

const TONES = { CONNECTED: 'ok', REFUSED: 'error', MESSAGES_DROPPED: 'warning' };

function sentence({ type, address, nodeId, username, reason, topic, count: messages }) {
  const from = [address && `from ${address}`, username && `as ${username}`].filter(Boolean).join(' ');
  switch (type) {
    case 'CONNECTED': return `${from} to ${nodeId}`;
    case 'REFUSED': return `${reason}, ${from}`;
    case 'MESSAGES_DROPPED': return `${count(messages, 'message')}${topic && ` on ${topic}`}: ${reason}`;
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

/** Loads one page of the events that precede the event `before`. `until` is the time of that event. */
async function load({ clientId, type }, before, until) {
  const onlyDropped = type === 'MESSAGES_DROPPED';
  const [events, dropped] = await Promise.all([
    onlyDropped ? { data: [] } : get('client-events', { clientId, type, before, limit: PAGE_SIZE }),
    clientId && (onlyDropped || !type) ? droppedMessages(clientId) : [],
  ]);
  const since = events.next ? events.data.at(-1).time : 0;
  const data = [...events.data, ...dropped.filter(({ time: at }) => at >= since && at < until)];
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
