// What the pages about past messages have in common.

import { canReadHistory } from './api.js';
import { h } from './dom.js';
import { bytes } from './format.js';
import { decode, preview } from './payload.js';
import { button, clientLink, link, moment, notice } from './ui.js';

/**
 * A payload, or its beginning. Only the size is present if the user may not read it.
 * @typedef {{ time: number, payloadSize: number, payload?: string, encoding?: string,
 *   decoded?: import('./payload.js').Decoded }} Value
 * @typedef {{ since: number, complete: boolean }} Coverage
 * @typedef {{ topicFilter?: string, publisher?: string, text?: string, since?: number, until?: number }} Search
 */

/**
 * A topic in the tree. A count is null if it is unknown.
 * @typedef {object} Branch
 * @property {string} name
 * @property {string} topic
 * @property {number} topicsBelow
 * @property {boolean} [mayHaveMore] Whether the numbers of topics and publishers are only lower bounds.
 * @property {number | null} messagesPerSecond
 * @property {number} publishers
 * @property {string[]} recentPublishers
 * @property {number | null} subscribers
 * @property {Value | null} last
 * @property {Value | null} retained
 */

/** @typedef {{ notes: string[], integrationNames: Record<string, string> }} Hints */
/** @typedef {Hints & { data: Branch[], next: string | null, coverage: Coverage | null }} Level */

/** The broker counts topics and publishers up to this number. */
const MAX_DISTINCT = 100;
export const LONGEST_SCAN_SECONDS = 15;

/** @param {number} value */
export const distinct = (value, mayBeMore = false) => `${value}${mayBeMore || value === MAX_DISTINCT ? '+' : ''}`;

/**
 * The broker reads its log for each refresh. This pause limits that to a twentieth of its time.
 * @param {number} seconds
 */
export const pauseAfterScan = (seconds) => Math.max(20 * seconds, 3);

/**
 * Unlike `get`, this keeps empty values, because a topic level or a field can have an empty name.
 * @param {string} path
 * @param {Record<string, string | number | undefined>} query
 */
export function withQuery(path, query) {
  const present = Object.entries(query).filter(([, value]) => value !== undefined);
  return `${path}?${new URLSearchParams(present.map(([name, value]) => [name, String(value)]))}`;
}

/** @param {Value} value */
export const bytesOf = ({ payload, encoding }) => (encoding === 'TEXT' ? new TextEncoder().encode(payload) : decode(payload));

/** @param {Value} value */
export const valuePreview = (value) => (value.payload === undefined
  ? h('span.preview.muted', `hidden, ${bytes(value.payloadSize)}`)
  : h('span.preview', value.decoded?.preview ?? preview(bytesOf(value), value.payloadSize)));

/** @param {Branch} branch */
export function lastValue({ last, retained }) {
  if (!last || !retained) return last ?? retained;
  return retained.time > last.time || (retained.time === last.time && last.payload === undefined) ? retained : last;
}

/** @param {Branch} branch */
export function rate({ messagesPerSecond }) {
  if (!messagesPerSecond) return '–';
  return `${messagesPerSecond.toLocaleString('en', { maximumSignificantDigits: messagesPerSecond < 100 ? 2 : 3 })}/s`;
}

/**
 * @param {string} clientId
 * @param {Hints} hints
 */
export const publisherLink = (clientId, { integrationNames }) => (Object.hasOwn(integrationNames, clientId)
  ? link(['integrations', clientId.split('/')[1]], {}, h('bdi', integrationNames[clientId]), ' (integration)')
  : clientLink(clientId));

/**
 * @param {Branch} branch
 * @param {Hints} hints
 */
export const publisherList = ({ publishers, recentPublishers }, hints) => [
  recentPublishers.map((clientId, index) => [index > 0 && ', ', publisherLink(clientId, hints)]),
  publishers > recentPublishers.length && ` (${distinct(publishers)} in all)`,
];

export const hiddenPayloads = () => !canReadHistory()
  && h('p.muted', 'Past payloads are hidden. An administrator can allow an account to read them.');

/**
 * @param {Coverage | null | undefined} coverage
 * @param {(() => void) | false} readFurther
 */
export const partial = (coverage, readFurther) => coverage && !coverage.complete && notice('info',
  `The history is long, so only the messages since ${moment(coverage.since)} were read. `,
  readFurther && button('Read further', readFurther));

/** Returns a controller that is also aborted when the user leaves the page. */
export function whileOnPage() {
  const control = new AbortController();
  for (const type of ['hashchange', 'session']) addEventListener(type, () => control.abort(), { signal: control.signal });
  return control;
}
