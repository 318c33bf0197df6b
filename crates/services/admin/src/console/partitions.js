// The partitions of the cluster as a table.

import { h } from './dom.js';
import { bytes, milliseconds } from './format.js';
import { grid } from './table.js';
import { badge } from './ui.js';

/** @typedef {{ log: string, partition: number, nodeId: string | null, lagBytes: number, lagMs: number }} Partition */

/** @param {Partition} partition */
const name = ({ log, partition }) => `${log}-${partition}`;

/** @type {{ title: string, class?: string, cell: (partition: Partition) => unknown }[]} */
const COLUMNS = [
  { title: 'Partition', cell: name },
  { title: 'Node', cell: ({ nodeId }) => nodeId ?? badge('warning', 'Moving') },
  { title: 'Lag', class: 'number', cell: ({ lagMs }) => milliseconds(lagMs) },
  { title: 'Waiting', class: 'number wide', cell: ({ lagBytes }) => bytes(lagBytes) },
];

/** @param {Partition[]} partitions */
export const partitionSection = (partitions) => h('section',
  h('h2', 'Partitions'),
  h('p.muted', 'One node routes each publish partition, and one keeps the queues of each queue partition. '
    + 'If a node fails, its partitions move to the others.'),
  grid(COLUMNS, partitions, name));
