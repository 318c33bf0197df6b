// The overall health, and the problems that need an operator's attention.

import { COMPONENTS, DROP_REASONS } from './advice.js';
import { get } from './api.js';
import { count, date, duration } from './format.js';
import { drainProgress } from './nodes.js';

const PERIOD_MS = 900_000;
const DAY_MS = 86_400_000;
const RENEW_DAYS = 21;
const MAX_AGE_MS = 30_000;

let cached = { at: 0 };

/** Values that change slowly or are expensive to compute. They are loaded at most twice a minute. */
async function details() {
  if (Date.now() - cached.at > MAX_AGE_MS) {
    const since = Date.now() - PERIOD_MS;
    const [drops, certificates, quota] = await Promise.all([
      get('dropped-messages', { startTime: since, sortProperty: 'count', pageSize: 50 }),
      get('certificates'),
      get('license/throughput'),
    ]);
    cached = { at: Date.now(), drops: drops.data, certificates: certificates.data, quota };
  }
  return cached;
}

function nodeFindings({ problems }) {
  return problems.map(({ nodeId, component, status, message }) => ({
    tone: status === 'DOWN' ? 'error' : 'warning',
    title: `${nodeId}: ${message}`,
    advice: COMPONENTS[component],
    path: [component === 'integrations' ? 'integrations' : 'cluster'],
  }));
}

const drainFindings = ({ nodes }) => nodes.filter(({ draining }) => draining).map((node) => ({
  tone: 'info',
  title: drainProgress(node),
  advice: 'Resume it after the maintenance.',
  path: ['cluster'],
}));

/** Drop reasons, excluding messages that had no subscribers. */
function dropFindings(rows) {
  const reasons = Map.groupBy(rows.filter(({ reason }) => reason !== 'No subscribers'), ({ reason }) => reason);
  return [...reasons].map(([reason, same]) => {
    const clients = new Set(same.map(({ clientId }) => clientId));
    const [worst] = same;
    return {
      tone: 'warning',
      title: clients.size === 1 && worst.clientId
        ? `Messages to or from ${worst.clientId} were dropped: ${reason}`
        : `Messages to or from ${count(clients.size, 'client')} were dropped: ${reason}`,
      advice: DROP_REASONS[reason],
      path: ['dropped'],
      query: { reason },
    };
  });
}

function certificateFindings(certificates) {
  return certificates.filter(({ notAfter }) => notAfter - Date.now() < RENEW_DAYS * DAY_MS)
    .map(({ listener, notAfter }) => ({
      tone: notAfter < Date.now() ? 'error' : 'warning',
      title: notAfter < Date.now()
        ? `The certificate of the listener ${listener} has expired`
        : `The certificate of the listener ${listener} expires on ${date(notAfter)}`,
      advice: 'Replace the file. The broker loads it without a restart.',
      path: ['settings', 'certificates'],
    }));
}

const ORDER = ['error', 'warning', 'info'];

export async function findings(overview) {
  const { drops, certificates, quota } = await details();
  const found = [
    ...nodeFindings(overview), ...drainFindings(overview), ...dropFindings(drops), ...certificateFindings(certificates),
  ];
  if (quota.reached) {
    found.push({
      tone: 'warning',
      title: `The throughput limit was reached ${duration(Date.now() - quota.reachedSince)} ago`,
      advice: 'Messages above `mqtt.rate-limits.total.config` are refused.',
      path: ['dropped'],
      query: { reason: 'Rate limits' },
    });
  }
  return found.sort((a, b) => ORDER.indexOf(a.tone) - ORDER.indexOf(b.tone));
}

/** The state of the cluster in one sentence. */
export function overallStatus({ status, nodes, totals }, found) {
  const working = nodes.filter((node) => node.status !== 'DOWN').length;
  const points = found.filter(({ tone }) => tone !== 'info').length;
  const clients = totals.connections ? count(totals.connections, 'client is', 'clients are') : 'No client is';
  const detail = `${clients} connected${nodes.length > 1 ? `. ${working} of ${nodes.length} nodes are up` : ''}.`;
  if (!working) return { tone: 'error', title: 'The broker has a serious problem.', detail };
  if (status === 'DOWN') return { tone: 'error', title: 'Part of the cluster is down.', detail };
  if (!points) return { tone: 'ok', title: 'Everything is working.', detail };
  const things = points === 1 ? 'one thing needs' : `${points} things need`;
  return { tone: 'warning', title: `The broker is running, but ${things} your attention.`, detail };
}
