// Shows the problems that the broker reports. The console finds none of its own.

import { h } from './dom.js';
import { count, sentence } from './format.js';
import { ago, badge, clientLink, icon, link, prose } from './ui.js';

/**
 * @typedef {{ id: string, kind: string, subject: string, severity: 'warning' | 'critical', since: number,
 *   until?: number | null, summary: string, affected: string, advice: string, clients: string[], nodes: string[],
 *   silenced?: boolean }} Problem
 * @typedef {{ problems: { details: Problem }[], nodes: { status: string }[], totals: { connections: number } }} Overview
 */

/**
 * The page with the details of each kind of problem.
 * @type {Record<string, string[] | undefined>}
 */
const PAGES = {
  'messages-lost': ['dropped'],
  'subscriber-gone': ['dropped'],
  'slow-subscriber': ['clients'],
  'mass-disconnect': ['clients'],
  'queue-nearly-full': ['clients'],
  'logins-failing': ['access'],
  'login-database-failing': ['access', 'providers'],
  'topic-service-failing': ['dropped'],
  'integration-failing': ['integrations'],
  'certificate-expiry': ['settings', 'certificates'],
  'disk-space': ['cluster'],
  'queue-memory': ['cluster'],
  'partition-stalled': ['cluster'],
  'node-down': ['cluster'],
  'node-crashed': ['cluster'],
  'node-rejoined': ['cluster'],
};

/** @param {Problem} problem */
const toneOf = ({ severity }) => (severity === 'critical' ? 'error' : 'warning');

/** @param {Problem} problem */
export const severityBadge = (problem) => badge(toneOf(problem), problem.severity === 'critical' ? 'Critical' : 'Warning');

/**
 * The overview repeats a problem for each node that has it.
 * @param {Overview} overview
 */
export const problemsOf = ({ problems }) => [...new Map(problems.map(({ details }) => [details.id, details])).values()];

/**
 * @param {Problem[]} problems
 * @param {(problem: Problem) => unknown} [actions]
 */
export const problemList = (problems, actions) => h('ul.findings.problems', problems.map((problem) => {
  const { id, kind, subject, since, summary, affected, advice, clients, nodes, silenced } = problem;
  const page = PAGES[kind];
  /** @type {Record<string, object | undefined>} */
  const queries = {
    'messages-lost': { reason: subject },
    'subscriber-gone': { reason: 'No subscribers' },
    'slow-subscriber': { view: 'slow' },
  };
  const title = sentence(summary);
  return h(`li.${toneOf(problem)}`, { 'data-key': id }, icon(toneOf(problem)), h('div',
    h('strong', page ? link(page, queries[kind] ?? {}, title) : title),
    h('p', `Affects ${affected}`, clients.map((client, index) => [index ? ', ' : ': ', clientLink(client)]), '.'),
    h('p', prose(advice)),
    h('p.about', severityBadge(problem), silenced && badge('muted', 'Silenced'),
      h('span', 'Began ', ago(since), nodes.length > 0 && ` on ${nodes.join(', ')}`))),
  actions?.(problem));
}));

/**
 * The state of the cluster in one sentence.
 * @param {Overview} overview
 * @param {Problem[]} problems
 */
export function overallStatus({ nodes, totals }, problems) {
  const working = nodes.filter((node) => node.status !== 'DOWN').length;
  const clients = totals.connections ? count(totals.connections, 'client is', 'clients are') : 'No client is';
  const detail = `${clients} connected${nodes.length > 1 ? `. ${working} of ${nodes.length} nodes are up` : ''}.`;
  const active = problems.filter(({ silenced }) => !silenced);
  if (active.length) {
    const title = `${count(active.length, 'problem needs', 'problems need')} your attention.`;
    return { tone: toneOf(active[0]), title, detail };
  }
  if (problems.length) return { tone: 'info', title: `${count(problems.length, 'problem is', 'problems are')} silenced.`, detail };
  return { tone: 'ok', title: 'Everything is working.', detail };
}
