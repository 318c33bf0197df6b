import { DROP_REASONS } from '../advice.js';
import { get, ownTenant, request } from '../api.js';
import { chart } from '../chart.js';
import { ask } from '../forms.js';
import { h } from '../dom.js';
import { number } from '../format.js';
import { live } from '../live.js';
import { table } from '../table.js';
import { action, ago, clientLink, empty, heading, link, prose, topicLink } from '../ui.js';

const PERIODS = { 900: '15 minutes', 86_400: '24 hours' };

export function dropped() {
  const history = !ownTenant() && h('div.charts', Object.entries(PERIODS).map(([period, name]) =>
    live(10, () => get('timeseries', { period }), ({ from, stepMs, series }) => chart({
      title: `Dropped per second, last ${name}`, from, stepMs, format: number,
      series: [{ values: series.messagesDropped, tone: 'bad' }],
    }))));
  const list = table({
    path: 'dropped-messages',
    key: ({ clientId, topic, reason, direction }) => [clientId, topic, reason, direction].join(' '),
    order: 'count',
    filters: [
      ['clientId', 'Client ID'],
      ['topic', 'Topic'],
      ['reason', 'Any reason', Object.fromEntries(Object.keys(DROP_REASONS).map((reason) => [reason, reason]))],
    ],
    actions: !ownTenant() && action('Clear', () => clear(list)),
    above: ({ reasons, totalCount }) => reasons?.length > 0 && reasonList(reasons, totalCount),
    columns: [
      { title: 'Client', sort: 'clientId', cell: ({ clientId }) => clientId && clientLink(clientId) },
      { title: 'Topic', sort: 'topic', cell: ({ topic }) => topic && topicLink(topic) },
      { title: 'Reason', sort: 'reason', cell: ({ reason }) => reason },
      { title: 'Count', class: 'number', sort: 'count', cell: ({ count }) => number(count) },
      { title: 'First', class: 'wide', sort: 'firstTs', cell: ({ firstTs }) => ago(firstTs) },
      { title: 'Last', class: 'wide', sort: 'lastTs', cell: ({ lastTs }) => ago(lastTs) },
    ],
    empty: () => empty('No message was dropped',
      h('p', 'If the broker cannot deliver a message, it appears here with the client, the topic and the reason.')),
  });
  return [heading('Dropped messages'), history, list];
}

/** Each reason with its share, and what to do about it. */
const reasonList = (reasons, total) => h('ul.reasons', reasons.map(({ reason, count }) => h('li',
  h('span', link(['dropped'], { reason }, reason)),
  h('strong', number(count)),
  h('svg.share', { 'aria-hidden': 'true' }, h('rect', { width: `${(100 * count) / total}%`, height: '100%' })),
  h('p', prose(DROP_REASONS[reason] ?? '')))));

const clear = (list) => ask({
  title: 'Clear the list of dropped messages?',
  content: h('p', 'This deletes the rows on all nodes. The metrics keep their values.'),
  submit: 'Clear',
  danger: true,
  async run() {
    await request('DELETE', 'dropped-messages');
    list.refresh();
    return 'The list is empty';
  },
});
