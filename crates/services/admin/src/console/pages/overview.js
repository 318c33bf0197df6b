import { get } from '../api.js';
import { chart } from '../chart.js';
import { h } from '../dom.js';
import { bytes, milliseconds, number } from '../format.js';
import { live } from '../live.js';
import { drainProgress, nodeTable } from '../nodes.js';
import { overallStatus, problemList } from '../problems.js';
import { address } from '../router.js';
import { brokerOptions, command, icon, link, lookup, notice } from '../ui.js';
import { connectDevice } from './connect-device.js';
import { historyOffer } from './history.js';

const PERIODS = { 900: '15 minutes', 3600: '1 hour', 86_400: '1 day', 604_800: '1 week' };
const FEWEST_VALUES = 12;

export function overview({ query: { period = 900 } }) {
  const load = async () => {
    const [state, history, problems] = await Promise.all([get('overview'), get('timeseries', { period }), get('problems')]);
    return { state, history, found: problems.data };
  };
  const questions = h('section.questions', { 'data-key': 'questions', 'aria-label': 'Find out' },
    lookup('Why did a client disconnect?', { placeholder: 'Client ID' }, 'Show its timeline',
      (clientId) => { location.hash = address(['clients', clientId]); }),
    lookup('Where did my message go?', { placeholder: 'Topic' }, 'Explain',
      (topic) => { location.hash = address(['topics', 'explain'], { topic }); }));
  const offer = historyOffer();
  return live(5, load, ({ state, history, found }) => [
    status(overallStatus(state, found)),
    problemList(found.filter(({ silenced }) => !silenced)),
    state.nodes.filter(({ draining }) => draining).map((node) => notice('info', link(['cluster'], {}, drainProgress(node)))),
    offer,
    questions,
    !state.totals.sessions && firstSteps(),
    h('section',
      h('header.section', h('h2', 'Traffic'), h('nav.choices', { 'aria-label': 'Period' },
        Object.entries(PERIODS).map(([seconds, name]) => h('a', {
          href: address(['overview'], { period: seconds }), 'aria-current': seconds === String(period) && 'true',
        }, name)))),
      charts(history)),
    h('section', h('h2', state.nodes.length > 1 ? 'Nodes' : 'Node'), nodeTable(state)),
  ]);
}

const status = ({ tone, title, detail }) =>
  h(`header.status.${tone}`, icon(tone), h('h1', { tabindex: -1 }, title), h('p', detail));

const firstSteps = () => h('section.empty',
  h('h2', 'Connect a client'),
  h('p', 'Receive messages in one terminal:'),
  command(`mosquitto_sub ${brokerOptions()} -t 'test/#' -v`),
  h('p', 'Send one from another:'),
  command(`mosquitto_pub ${brokerOptions()} -t test/hello -m 'Hello, Sluice'`),
  h('p', 'If a client is refused, it needs ', link(['access'], {}, 'credentials'), '.'),
  connectDevice());

function charts({ from, stepMs, series }) {
  // After a start of the node, most of the period has no values.
  const first = series.connections.findIndex((value) => value !== null);
  const start = Math.max(0, Math.min(first, series.connections.length - FEWEST_VALUES));
  const one = (title, format, least, ...lines) => chart({
    title, format, least, stepMs, from: from + start * stepMs,
    series: lines.map(([values, tone, name]) => ({ values: values.slice(start), tone, name })),
  });
  return h('div.charts',
    one('Messages per second', number, 10, [series.messagesIn, 'first', 'in'], [series.messagesOut, 'second', 'out']),
    one('Dropped per second', number, 10, [series.messagesDropped, 'bad']),
    one('Connected clients', number, 10, [series.connections, 'first']),
    one('Bytes per second', bytes, 1000, [series.bytesIn, 'first', 'in'], [series.bytesOut, 'second', 'out']),
    one('Storage latency', milliseconds, 5, [series.storageLatencyMs, 'first']),
    one('Routing lag', milliseconds, 100, [series.logLagMs, 'first']));
}
