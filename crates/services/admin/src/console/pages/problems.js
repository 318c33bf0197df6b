// The current problems, the silences, and the history.

import { canChange, get, request } from '../api.js';
import { h } from '../dom.js';
import { duration, sentence } from '../format.js';
import { ask } from '../forms.js';
import { live } from '../live.js';
import { problemList, severityBadge } from '../problems.js';
import { grid } from '../table.js';
import { action, field, heading, input, moment, notice, select } from '../ui.js';
import { webhookSection } from './problem-webhook.js';

/**
 * @typedef {import('../problems.js').Problem} Problem
 * @typedef {import('./problem-webhook.js').Webhook} Webhook
 * @typedef {{ id: string, until: number | null, reason: string, by: string }} Silence
 */

const DURATIONS = { 3600: '1 hour', 86_400: '1 day', 604_800: '1 week', forever: 'Until the silence is removed' };

/** @type {{ title: string, class?: string, cell: (problem: Problem) => unknown }[]} */
const HISTORY = [
  { title: 'Began', cell: ({ since }) => moment(since) },
  { title: 'Lasted', cell: ({ since, until }) => (until ? duration(until - since) : 'Ongoing') },
  { title: 'Severity', class: 'wide', cell: severityBadge },
  { title: 'Problem', class: 'sentence', cell: ({ summary, clients }) => [sentence(summary), h('small', clients.join(', '))] },
];

export function problems() {
  const load = () => Promise.all([get('problems'), get('problems/silences'), get('problems/history'), get('problems/webhook')]);
  /** @type {() => void} */
  const refresh = () => area.refresh();
  /** @param {[{ data: Problem[] }, { data: Silence[] }, { data: Problem[] }, Webhook]} loaded */
  const view = ([current, silences, history, webhook]) => [
    current.data.length
      ? problemList(current.data, (problem) => !problem.silenced && action('Silence', () => silence(problem, refresh)))
      : notice('ok', 'There are no problems.'),
    silences.data.length > 0 && h('section', h('h2', 'Silences'), silenceTable(silences.data, refresh)),
    webhookSection(webhook, refresh),
    h('section', h('h2', 'History'), history.data.length
      ? grid(HISTORY, history.data, (/** @type {Problem} */ { id, since }) => `${id} ${since}`)
      : h('p.muted', 'No problem has been recorded.')),
  ];
  const area = live(3, load, view);
  return [heading('Problems'), area];
}

/**
 * @param {Problem} problem
 * @param {() => void} refresh
 */
function silence({ id, summary }, refresh) {
  ask({
    title: 'Silence this problem',
    content: [
      h('p', sentence(summary)),
      h('p.muted', 'It stays on this page, but causes no notification or alert, even if it becomes critical.'),
      field('Duration', select('duration', DURATIONS, '86400')),
      field('Reason', input('reason', { maxlength: 500 })),
    ],
    submit: 'Silence',
    danger: false,
    /** @param {FormData} form */
    async run(form) {
      const durationSeconds = Number(form.get('duration')) || null;
      await request('POST', 'problems/silences', {}, { id, durationSeconds, reason: form.get('reason') });
      refresh();
      return 'Silenced';
    },
  });
}

/**
 * @param {Silence[]} silences
 * @param {() => void} refresh
 */
function silenceTable(silences, refresh) {
  /** @param {string} id */
  const remove = (id) => request('DELETE', 'problems/silences', { id }).then(refresh);
  /** @type {(false | { title: string, class?: string, cell: (silence: Silence) => unknown })[]} */
  const columns = [
    { title: 'Problem', cell: ({ id }) => h('code', id) },
    { title: 'Until', cell: ({ until }) => (until ? moment(until) : 'No end') },
    { title: 'By', class: 'wide', cell: ({ by }) => by },
    { title: 'Reason', class: 'wide sentence', cell: ({ reason }) => reason },
    canChange() && { title: 'Actions', class: 'buttons', cell: ({ id }) => action('Remove', () => remove(id)) },
  ];
  return grid(columns, silences, (/** @type {Silence} */ { id }) => id);
}
