// The search for past messages.

import { canReadHistory } from '../api.js';
import { h } from '../dom.js';
import { remember } from '../router.js';
import { field, input, moment } from '../ui.js';
import { withHistory } from './history.js';
import { messageList } from './message-list.js';

/**
 * The address holds a time as a number, so that a link means the same in every time zone.
 * @param {string} name
 * @param {string | undefined} ms
 */
export function timeInput(name, ms) {
  const value = new Date(Number(ms)).getTime() ? moment(Number(ms)).replace(' ', 'T') : '';
  return input(name, { type: 'datetime-local', step: 1, min: '1971-01-01T00:00', value });
}

/** @param {Record<string, string | undefined>} query */
export const messageSearch = (query) => withHistory('There are no past messages to search.', () => {
  const results = h('div');
  /** @param {Event} [event] */
  const run = (event) => {
    event?.preventDefault();
    const { since, until, ...texts } = Object.fromEntries(new FormData(form));
    // The last second is included.
    const search = { ...texts, since: Date.parse(String(since)), until: Date.parse(String(until)) + 999 };
    if (event) remember(search);
    results.replaceChildren(messageList(search, { pageSize: 50, withTopic: true }));
  };
  const form = h('form.search', { role: 'search', onsubmit: run },
    field('Topic filter', input('topicFilter', { value: query.topicFilter, placeholder: 'plant/+/temp' })),
    field('Publisher', input('publisher', { value: query.publisher, placeholder: 'Client ID or integration' })),
    field('Payload contains', input('text', canReadHistory() ? { value: query.text } : { disabled: true })),
    field('Since', timeInput('since', query.since)),
    field('Until', timeInput('until', query.until)),
    h('button.primary', 'Search'));
  run();
  return [form, results];
});
