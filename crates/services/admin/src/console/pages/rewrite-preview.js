// Says who is affected by a change of the rewrite rules, before it is saved.

import { request } from '../api.js';
import { h, render } from '../dom.js';
import { count, sentence } from '../format.js';
import { show } from '../forms.js';
import { Unconfirmed } from '../impact.js';
import { notice } from '../ui.js';

/** The broker visits every session. */
const TIMEOUT_MS = 15 * 60_000;

/**
 * @typedef {object} Impact
 * @property {number} movedCount
 * @property {{ clientId: string, from: string, to: string }[]} moved
 * @property {number} stayingCount
 * @property {{ kind: string, name: string, filter: string, reason: string }[]} staying
 * @property {string[]} warnings
 */

/**
 * @param {unknown[]} entries
 * @param {number} total
 */
const list = (entries, total) => h('ul.affected', { tabindex: 0 }, entries.map((entry) => h('li', entry)),
  total > entries.length && h('li', `and ${total - entries.length} more`));

/** @param {Impact} impact */
const risks = ({ staying, stayingCount, warnings }) => [
  warnings.map((text) => notice('warning', text)),
  stayingCount > 0 && notice('warning', h('strong', `${stayingCount} cannot follow, and may lose messages`),
    list(staying.map(({ kind, name, filter, reason }) => [
      h('strong', name), ` (${kind.toLowerCase().replace('_', ' ')} `, h('code', filter), `). ${sentence(reason)}`,
    ]), stayingCount)),
];

/** @param {Impact} impact */
const moves = ({ moved, movedCount }) => notice('info',
  h('strong', count(movedCount, 'subscription moves', 'subscriptions move')),
  movedCount > 0 && list(moved.map(({ clientId, from, to }) =>
    [h('strong', clientId), ': ', h('code', from), ' to ', h('code', to)]), movedCount));

/** @param {Impact} impact */
const riskCount = ({ stayingCount, warnings }) => stayingCount + warnings.length;

/** The place for the preview in a dialog. An `edit` is the body of `POST /api/rewrite-change`. */
export function rewritePreview() {
  const element = h('div.impact', { role: 'status' });
  let shown = { edit: '', risks: 0 };

  /**
   * Returns whether anybody is affected.
   * @param {object} edit
   * @param {string} [hint]
   */
  async function load(edit, hint) {
    /** @type {Impact} */
    const impact = await request('POST', 'rewrite-preview', {}, edit, TIMEOUT_MS);
    shown = { edit: JSON.stringify(edit), risks: riskCount(impact) };
    render(element, [risks(impact), moves(impact), hint && h('p', hint)]);
    return impact.movedCount + shown.risks > 0;
  }

  /**
   * Throws `Unconfirmed` if there is a preview that the user has not seen yet.
   * @param {object} edit
   */
  async function save(edit) {
    if (JSON.stringify(edit) !== shown.edit) {
      const affectsAny = await load(edit, 'Nothing has changed yet. To continue, press the button again.');
      // The user may have cancelled meanwhile.
      if (affectsAny || !element.isConnected) throw new Unconfirmed();
    }
    /** @type {Impact} */
    const impact = await request('POST', 'rewrite-change', {}, edit, TIMEOUT_MS);
    if (riskCount(impact) > shown.risks) show('The rules are saved, with new warnings', risks(impact));
  }

  return { element, load, save };
}
