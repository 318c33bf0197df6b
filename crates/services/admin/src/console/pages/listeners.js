// The listeners of all nodes.

import { get } from '../api.js';
import { h } from '../dom.js';
import { bytes, number } from '../format.js';
import { live } from '../live.js';
import { grid } from '../table.js';
import { badge, certificateExpiry, heading, link, notice } from '../ui.js';

/**
 * @typedef {{ name: string, type: string, address: string, connections: number, maxConnections: number | null,
 *   maxPacketBytes: number, proxyProtocol: boolean, certificateExpiresAt: number | null }} Listener
 * @typedef {{ nodeId: string, draining: boolean, listeners?: Listener[] | null }} Report
 */

/** @type {Record<string, string>} */
const TRANSPORTS = { tcp: 'TCP', ssl: 'TLS', ws: 'WebSocket', wss: 'WebSocket over TLS', unix: 'UNIX socket' };

/** @param {Listener} listener */
function usage({ connections, maxConnections }) {
  if (maxConnections === null) return number(connections);
  const text = `${number(connections)} of ${number(maxConnections)}`;
  return connections < maxConnections ? text : badge('error', text);
}

/** @type {{ title: string, class?: string, cell: (listener: Listener) => unknown }[]} */
const COLUMNS = [
  { title: 'Listener', cell: ({ name }) => h('span.id', name) },
  { title: 'Transport', class: 'wide', cell: (one) => [TRANSPORTS[one.type], one.proxyProtocol && h('small', 'PROXY protocol')] },
  { title: 'Address', cell: ({ address }) => h('span.id', address) },
  { title: 'Connections', class: 'number', cell: usage },
  { title: 'Packet limit', class: 'number wide', cell: ({ maxPacketBytes }) => bytes(maxPacketBytes) },
  { title: 'Certificate expires', class: 'wide', cell: ({ certificateExpiresAt: end }) => (end ? certificateExpiry(end) : '–') },
];

/** @param {Report} node */
const nodeSection = (node) => h('section', { 'data-key': node.nodeId },
  h('header.section', h('h2', `Node ${node.nodeId}`), node.draining && badge('warning', 'Out of service')),
  node.listeners
    ? grid(COLUMNS, node.listeners, (/** @type {Listener} */ { name }) => name)
    : notice('warning', 'Its listeners are unknown: the node has stopped reporting.'));

export const listeners = () => [
  heading('Listeners'),
  live(5, () => get('overview'), (/** @type {{ nodes: Report[] }} */ { nodes }) => nodes.map(nodeSection)),
  h('p.next',
    link(['settings'], { search: 'listener.' }, 'Settings of this node'),
    link(['settings', 'certificates'], {}, 'Certificates of this node')),
];
