import { canChange, get, request } from '../api.js';
import { h } from '../dom.js';
import { ask } from '../forms.js';
import { bytes, count, milliseconds } from '../format.js';
import { live } from '../live.js';
import { drainProgress, nodeTable } from '../nodes.js';
import { partitionSection } from '../partitions.js';
import { problemList, problemsOf } from '../problems.js';
import { announce, badge, button, facts, heading, notice, prose } from '../ui.js';

const STORAGE_WAIT_MS = 1000;

export function cluster() {
  // While Redis does not answer, the page must still show the state of the nodes.
  const load = () => Promise.all([get('overview'), get('partitions'), Promise.race([
    get('storage').catch(() => null),
    new Promise((resolve) => { setTimeout(resolve, STORAGE_WAIT_MS); }),
  ])]);
  const area = live(5, load, ([state, partitions, use]) => {
    const { nodes, storage } = state;
    const isCluster = storage === 'cluster';
    return [
      state.status === 'UP'
        && notice('ok', isCluster ? 'All nodes, Kafka and Redis are healthy.' : 'The node and its storage are healthy.'),
      nodes.filter(({ draining }) => draining).map((node) => notice('info', drainProgress(node),
        h('p', '“Resume” or a restart puts it back into service.'))),
      nodeTable(state, canChange() && ((node) => (node.draining
        ? button('Resume', () => resume(node))
        : button('Drain', () => drain(node, nodes))))),
      h('p.muted', isCluster
        ? 'Every node accepts clients. The table writer also saves the tables in Kafka; if it fails, another node takes over.'
        : prose('This broker runs on a single node. With `STORAGE_TYPE=cluster`, several nodes share Kafka and Redis.')),
      problemList(problemsOf(state)),
      h('section', h('h2', 'Storage'), h('div.columns', stores(state, storageUse(use)))),
      isCluster && partitionSection(partitions),
    ];
  });
  return [heading('Cluster'), area];
}

const storageUse = (use) => use && facts(
  ['Used', bytes(use.usedBytes)],
  ['Free', use.freeBytes === null ? 'no limit is set' : bytes(use.freeBytes)]);

function stores({ nodes, problems, storage }, use) {
  const highest = (name) => milliseconds(Math.max(0, ...nodes.map((node) => node[name])));
  const times = facts(['Storage latency', highest('storageLatencyMs')], ['Routing lag', highest('logLagMs')]);
  const store = (name, purpose, components, ...content) => h('div.panel',
    h('header.section', h('strong', name), problems.some(({ component }) => components.includes(component))
      ? badge('error', 'Problem') : badge('ok', 'Working')),
    h('p.muted', purpose), content);
  if (storage !== 'cluster') return store('Data folder', 'Messages, sessions and queues', ['storage', 'disk'], times, use);
  return [
    store('Kafka', 'Messages, sessions and queues', ['storage'], times),
    store('Redis', 'A cache of queued messages, and the history', ['queues'], use),
  ];
}

const path = ({ nodeId }, action) => `nodes/${encodeURIComponent(nodeId)}/${action}`;

function drain(node, nodes) {
  const acceptsClients = (other) => other !== node && other.status !== 'DOWN' && !other.draining;
  const force = !nodes.some(acceptsClients);
  ask({
    title: `Drain ${node.nodeId}?`,
    content: [
      h('p', h('strong', `This disconnects ${count(node.connections, 'client')}`),
        ' gradually, and the node accepts no new ones. No acknowledged message is lost.'),
      force
        ? notice('warning', 'No other node accepts clients. They cannot connect until you resume this node.')
        : h('p', 'The clients connect to the other nodes.'),
    ],
    submit: 'Drain',
    async run() {
      await request('POST', path(node, 'drain'), { force });
      return `${node.nodeId} will start draining within ten seconds`;
    },
  });
}

async function resume(node) {
  await request('POST', path(node, 'resume'));
  announce(`${node.nodeId} will accept clients again within ten seconds`);
}
