// What a tenant uses of its quotas now, and what it has used on each day.

import { request } from './api.js';
import { h } from './dom.js';
import { bytes, number } from './format.js';
import { live } from './live.js';
import { grid } from './table.js';
import { badge, facts } from './ui.js';

/** @typedef {Record<string, number | null>} Quotas */
/** @typedef {{ date: string } & Record<string, number>} Day */
/** @typedef {{ quotas: Quotas, current: Record<string, number | undefined>, days: Day[] }} Usage */

/** The name of each quota in the REST API, and its label. */
export const QUOTAS = Object.entries({
  connections: 'Connections',
  sessions: 'Sessions',
  subscriptions: 'Subscriptions',
  queueLength: 'Queue length',
  storedBytes: 'Stored bytes',
  messagesPerSecond: 'Messages per second',
  bytesPerSecond: 'Bytes per second',
  requestsPerSecond: 'Requests per second',
  retainedMessages: 'Retained messages',
  delayedMessages: 'Delayed messages',
});

const DAYS = 31;

/** @type {{ title: string, class?: string, cell: (day: Day) => unknown }[]} */
const COLUMNS = [
  { title: 'Day (UTC)', cell: (day) => day.date },
  { title: 'Messages in', class: 'number', cell: (day) => number(day.messagesIn) },
  { title: 'Data in', class: 'number wide', cell: (day) => bytes(day.bytesIn) },
  { title: 'Messages out', class: 'number', cell: (day) => number(day.messagesOut) },
  { title: 'Data out', class: 'number wide', cell: (day) => bytes(day.bytesOut) },
  { title: 'Connects', class: 'number wide', cell: (day) => number(day.connects) },
  { title: 'Peak connections', class: 'number wide', cell: (day) => number(day.peakConnections) },
  { title: 'Refused by quotas', class: 'number', cell: (day) => number(day.refusals) },
];

/**
 * @param {number | undefined} used Missing for a quota that applies to each client or node.
 * @param {number | null} limit
 */
export function quotaUse(used, limit) {
  if (used === undefined) return limit === null ? 'default' : `at most ${number(limit)}`;
  if (limit === null) return number(used);
  return [number(used), h('span.muted', ` of ${number(limit)} `), used >= limit && badge('warning', 'At limit')];
}

/** @param {Usage} usage */
export const usageView = ({ quotas, current, days }) => [
  h('section', h('h2', 'Current use'),
    facts(...QUOTAS.map(([name, label]) => [label, quotaUse(current[name], quotas[name])]))),
  h('section', h('h2', 'Usage per day'), days.length
    ? grid(COLUMNS, days, (/** @type {Day} */ day) => day.date)
    : h('p.muted', `Nothing was used in the last ${DAYS} days.`)),
];

/** @param {string} tenant */
export const usagePanel = (tenant) =>
  live(5, () => request('GET', `tenants/${encodeURIComponent(tenant)}/usage`, { days: DAYS }), usageView);
