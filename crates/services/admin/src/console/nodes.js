// The nodes of the cluster as a table.

import { h } from './dom.js';
import { bytes, count, duration, milliseconds, number } from './format.js';
import { grid } from './table.js';
import { badge } from './ui.js';

/** Whether the other nodes have not heard from this node for a while. */
const isSilent = ({ problems }) => problems.some(({ component }) => component === 'node');

function stateOf(node) {
  if (isSilent(node)) return badge('error', 'Not responding');
  if (node.status === 'DOWN') return badge('error', 'Problem');
  if (node.draining) return badge('warning', node.connections ? 'Draining' : 'Drained');
  return node.status === 'DEGRADED' ? badge('warning', 'Degraded') : badge('ok', 'Working');
}

/** A column with a reported value. A silent node shows a dash, because old values would suggest that it works. */
const value = (title, format, className = 'number wide') =>
  ({ title, class: className, cell: (node) => (isSilent(node) ? '–' : format(node)) });

/** The progress of a node that an administrator drains. */
export const drainProgress = ({ nodeId, connections }) => (connections
  ? `${nodeId} is draining: ${count(connections, 'client is', 'clients are')} left.`
  : `${nodeId} is drained: it has no clients.`);

/** `actions(node)`: buttons for each node that answers. */
export const nodeTable = ({ nodes, tableWriter }, actions) => grid([
  { title: 'Node', cell: ({ nodeId }) => [nodeId, nodeId === tableWriter && h('small', 'table writer')] },
  { title: 'State', cell: stateOf },
  value('Clients', (node) => number(node.connections), 'number'),
  value('In/s', (node) => number(node.messagesInPerSecond)),
  value('Out/s', (node) => number(node.messagesOutPerSecond)),
  value('CPU', (node) => `${number(node.cpuPercent)} %`),
  value('Memory', (node) => bytes(node.memoryBytes)),
  value('Routing lag', (node) => milliseconds(node.logLagMs)),
  value('Uptime', (node) => duration(Date.now() - node.startedAt)),
  { title: 'Version', class: 'wide', cell: ({ version, commit }) => [version, commit && h('small', commit)] },
  actions && { title: 'Actions', class: 'buttons', cell: (node) => !isSilent(node) && actions(node) },
], nodes, (node) => node.nodeId);
