// The publishers that Sluice slows down, so that they do not delay others.

import { get } from '../api.js';
import { h } from '../dom.js';
import { number } from '../format.js';
import { live } from '../live.js';
import { grid } from '../table.js';
import { clientLink, empty, notice } from '../ui.js';

/** @typedef {{ clientId: string, nodeId: string, copiesPerSecond: number, waitingPercent: number }} Slowed */

/** @type {{ title: string, class?: string, cell: (publisher: Slowed) => unknown }[]} */
const COLUMNS = [
  { title: 'Client ID', class: 'client', cell: ({ clientId }) => clientLink(clientId) },
  { title: 'Node', class: 'wide', cell: ({ nodeId }) => nodeId },
  { title: 'Copies per second', class: 'number', cell: ({ copiesPerSecond }) => number(copiesPerSecond) },
  { title: 'Time spent waiting', class: 'number', cell: ({ waitingPercent }) => `${waitingPercent} %` },
];

/** @param {{ data: Slowed[], silentNodes: string[] }} list */
const content = ({ data, silentNodes }) => [
  silentNodes.length > 0 && notice('warning', `The publishers of these nodes are missing: ${silentNodes.join(', ')}.`),
  data.length === 0
    ? empty('No publisher is slowed down',
      h('p', 'A publisher appears here when it sends more than Sluice can route without delaying other clients.'))
    : [
      h('p', 'These publishers wait for their turns, and lose no message. A copy is one message for one recipient, or 2 KiB written.'),
      grid(COLUMNS, data, (/** @type {Slowed} */ { nodeId, clientId }) => `${nodeId} ${clientId}`),
    ],
];

export const slowedPublishers = () => live(2, () => get('slowed-publishers'), content);
