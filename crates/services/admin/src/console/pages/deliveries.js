// Which messages of a period a client has missed, and why.

import { get } from '../api.js';
import { h } from '../dom.js';
import { date, number, time } from '../format.js';
import { live } from '../live.js';
import { badge, button, icon, link, moment, select } from '../ui.js';
import { withHistory } from './history.js';

/**
 * @typedef {Record<string, number>} Counts
 * @typedef {{ status: string, count: number, since: number, until: number, message: string, topic: string,
 *   sentence: string }} Gap
 * @typedef {{ summary: string, topicFilters: string[], since: number, until: number, complete: boolean,
 *   refused: number, discarded: { since: number, until: number }[],
 *   counts: Counts, gaps: Gap[], intervals: { since: number, counts: Counts }[], notes: string[] }} Deliveries
 */

const HOUR_MS = 3_600_000;
const PERIODS = { 1: 'Last hour', 6: 'Last 6 hours', 24: 'Last 24 hours' };
const BAR_HEIGHT = 60;
/** One lost message among thousands must stay visible. */
const MIN_HEIGHT = 5;

/** @type {Record<string, [tone: string, label: string]>} */
const STATUSES = {
  acknowledged: ['ok', 'acknowledged'],
  sent: ['ok', 'sent at QoS 0'],
  skipped: ['muted', 'given to other members or filtered out'],
  unknown: ['warning', 'unknown'],
  waiting: ['warning', 'waiting'],
  rejected: ['error', 'rejected'],
  missed: ['error', 'missed'],
};

/** @param {Counts} counts */
const present = (counts) => Object.keys(STATUSES).filter((status) => counts[status] > 0);

/**
 * @param {string} status
 * @param {number} count
 */
const counted = (status, count) => badge(STATUSES[status][0], `${number(count)} ${STATUSES[status][1]}`);

/** @param {{ clientId: string, topic?: string, since?: string | number, until?: string }} question */
export const deliveries = (question) => withHistory('Sluice cannot tell which messages a client has missed.', () =>
  live(0, () => get('messages/deliveries', question), (/** @type {Deliveries} */ answer) => view(answer, question.clientId)));

/**
 * The broker reads its log for each answer, so this section does not refresh by itself.
 * @param {string} clientId
 */
export function clientDeliveries(clientId) {
  const area = h('div');
  const load = () => area.replaceChildren(deliveries({ clientId, since: Date.now() - Number(period.value) * HOUR_MS }));
  const period = select('period', PERIODS, '1', { 'aria-label': 'Period', onchange: load });
  load();
  return h('section', h('header.section', h('h2', 'Deliveries'), h('div.actions', period, button('Refresh', load))), area);
}

/**
 * @param {number} since
 * @param {number} until
 */
function span(since, until) {
  if (moment(since) === moment(until)) return moment(since);
  return `${moment(since)} to ${date(since) === date(until) ? time(until) : moment(until)}`;
}

/** @param {Deliveries} answer */
function toneOf({ counts, complete, refused, discarded }) {
  const tones = present(counts).map((status) => STATUSES[status][0]);
  if (refused > 0 || discarded.length > 0) tones.push('warning');
  return ['error', 'warning', complete ? 'ok' : 'info'].find((tone) => tones.includes(tone)) ?? 'info';
}

/**
 * @param {Deliveries} answer
 * @param {string} clientId
 */
function view(answer, clientId) {
  const { summary, topicFilters, counts, gaps, notes } = answer;
  /** @param {Gap} gap */
  const item = ({ status, count, since, until, message, topic, sentence }) => h('li',
    h('div.actions', counted(status.toLowerCase(), count), h('span', span(since, until)),
      h('span', count > 1 ? 'first on ' : 'on ', link(['topics', 'explain'], { message, topic, clientId }, h('span.id', topic)))),
    h('p.muted', sentence));
  const tone = toneOf(answer);
  return [
    h(`div.status.verdict.deliveries.${tone}`, icon(tone), h('strong', summary),
      topicFilters.length > 1 && h('p.id', topicFilters.join(', ')),
      notes.length > 0 && h('p', notes.join(' ')),
      counts.total > 0 && chart(answer)),
    gaps.length > 0 && h('ol.scroll.gaps', { tabindex: 0, 'aria-label': 'Gaps' }, gaps.map(item)),
  ];
}

/** @param {Deliveries} answer */
function chart({ since, until, counts, intervals, discarded }) {
  const most = Math.max(...intervals.map((one) => one.counts.total));
  let top = 0;
  const bars = intervals.map((one, x) => {
    let y = 0;
    return present(one.counts).map((status) => {
      const height = Math.max(BAR_HEIGHT * one.counts[status] / most, MIN_HEIGHT);
      y -= height;
      top = Math.min(top, y);
      return h(`rect.${STATUSES[status][0]}`, { x: x + 0.1, y, width: 0.8, height });
    });
  });
  const start = intervals[0].since;
  /** @param {number} at */
  const xOf = (at) => intervals.length * Math.min(Math.max((at - start) / (until + 1 - start), 0), 1);
  const shades = discarded.map((one) =>
    h('rect.discarded', { x: xOf(one.since), y: top, width: xOf(one.until) - xOf(one.since), height: -top }));
  const viewBox = `0 ${top} ${intervals.length} ${-top}`;
  return h('figure',
    h('svg', { viewBox, preserveAspectRatio: 'none', role: 'img', 'aria-label': 'Messages over time, by outcome' }, shades, bars),
    h('figcaption', h('small', moment(since)), h('small', moment(until)),
      h('span.actions', present(counts).map((status) => counted(status, counts[status])),
        discarded.length > 0 && badge('warning', 'shaded: discarded by a restore'))));
}
