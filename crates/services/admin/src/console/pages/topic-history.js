// The past of one topic: its activity, a chart of its values, and its messages.

import { canReadHistory, request } from '../api.js';
import { h } from '../dom.js';
import { count, naturalOrder } from '../format.js';
import { live } from '../live.js';
import { LONGEST_SCAN_SECONDS, lastValue, partial, pauseAfterScan, publisherList, rate, withQuery } from '../past.js';
import { ago, facts, link, select } from '../ui.js';
import { valueChart } from '../value-chart.js';
import { withHistory } from './history.js';
import { messageList } from './message-list.js';

/**
 * @typedef {{ data: import('../value-chart.js').Point[], field: string | null, fields: string[], skipped: number,
 *   coverage: import('../past.js').Coverage }} Series
 */

/** By their length in seconds. */
const PERIODS = { 0: 'Whole history', 300: 'Last 5 minutes', 3600: 'Last hour', 86_400: 'Last day' };

/** @param {string} topic */
export const topicHistory = (topic) => withHistory('The past messages of this topic are not kept.', () => [
  activity(topic),
  canReadHistory() && values(topic),
  h('section',
    h('header.section', h('h2', 'Past messages'), link(['topics', 'search'], { topicFilter: topic }, 'Search this topic')),
    messageList({ topicFilter: topic }, { pageSize: 10, withTopic: false })),
]);

/** @param {string} topic */
function activity(topic) {
  const slash = topic.lastIndexOf('/');
  const query = { parent: slash < 0 ? undefined : topic.slice(0, slash), start: topic.slice(slash + 1), limit: 1 };
  /** @param {import('../past.js').Level} level */
  const view = (level) => {
    const [branch] = level.data;
    if (branch?.topic !== topic) return null;
    const [last, scope] = [lastValue(branch), branch.topicsBelow ? ', with the topics below' : ''];
    return facts(
      ['Last message', last && ago(last.time)], [`Rate${scope}`, rate(branch)], [`Publishers${scope}`, publisherList(branch, level)]);
  };
  return live(pauseAfterScan, () => request('GET', withQuery('topics/tree', query)), view);
}

/** @param {string} topic */
function values(topic) {
  /** @type {{ field?: string, period?: string, scanSeconds?: number }} */
  const chosen = {};
  /** @param {typeof chosen} changes */
  const choose = (changes) => {
    Object.assign(chosen, changes);
    area.refresh();
  };
  /** @param {{ target: HTMLSelectElement }} event */
  const onchange = ({ target }) => choose({ [target.name]: target.value });
  const load = () => {
    const { period, ...rest } = chosen;
    const since = Number(period) ? Date.now() - 1000 * Number(period) : undefined;
    return request('GET', withQuery('messages/series', { topic, since, ...rest }));
  };
  /** @param {Series} series */
  const view = ({ data, field, fields, skipped, coverage }) => {
    const incomplete = partial(coverage, !chosen.scanSeconds && (() => choose({ scanSeconds: LONGEST_SCAN_SECONDS })));
    if (field === null) return incomplete;
    // The chart must not change its field when a message of another shape arrives.
    chosen.field = field;
    const options = [...new Set([field, ...fields])].sort(naturalOrder).map((name) =>
      h('option', { value: name, 'data-key': name, selected: name === field }, name || 'Value'));
    return h('section',
      h('header.section', h('h2', 'Chart'), h('div.actions',
        options.length > 1 && h('select', { name: 'field', 'data-key': 'field', 'aria-label': 'Field', onchange }, options),
        select('period', PERIODS, chosen.period, { 'data-key': 'period', 'aria-label': 'Period', onchange }))),
      data.length ? valueChart({ title: field || 'Value', points: data }) : h('p.empty', 'There are no values in this period.'),
      skipped > 0 && h('p.muted', `${count(skipped, 'message does', 'messages do')} not contain this number.`),
      incomplete);
  };
  const area = live(pauseAfterScan, load, view);
  return area;
}
