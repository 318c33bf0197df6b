// The connected clients whose messages wait the longest.

import { get } from '../api.js';
import { h } from '../dom.js';
import { duration, number } from '../format.js';
import { live } from '../live.js';
import { grid } from '../table.js';
import { clientLink, empty, notice } from '../ui.js';

/** @typedef {{ clientId: string, nodeId: string, delayMs: number, messages: number, inFlight: number }} Slow */

/** @type {{ title: string, class?: string, cell: (client: Slow) => unknown }[]} */
const COLUMNS = [
  { title: 'Client ID', class: 'client', cell: ({ clientId }) => clientLink(clientId) },
  { title: 'Node', class: 'wide', cell: ({ nodeId }) => nodeId },
  { title: 'Delay', class: 'number', cell: ({ delayMs }) => duration(delayMs) },
  { title: 'Waiting', class: 'number', cell: ({ messages }) => number(messages) },
  { title: 'In flight', class: 'number wide', cell: ({ inFlight }) => number(inFlight) },
];

/** @param {{ data: Slow[], silentNodes: string[] }} list */
const content = ({ data, silentNodes }) => [
  silentNodes.length > 0 && notice('warning', `The clients of these nodes are missing: ${silentNodes.join(', ')}.`),
  data.length === 0
    ? empty('No slow subscribers',
      h('p', 'A connected client appears here when a QoS 1 or 2 message waits for it for more than a few seconds.'))
    : [
      h('p', 'The delay is how long the oldest unacknowledged message has waited while the client was connected.'),
      grid(COLUMNS, data, (/** @type {Slow} */ { nodeId, clientId }) => `${nodeId} ${clientId}`),
    ],
];

export const slowSubscribers = () => live(5, () => get('slow-subscribers'), content);
