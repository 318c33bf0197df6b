// Says how many clients a change disconnects, before it is made.

import { ApiError, request } from './api.js';
import { h, render } from './dom.js';
import { count } from './format.js';
import { notice } from './ui.js';

/** Keeps a request below the broker's size limit. */
const NAMES_PER_REQUEST = 200;

/**
 * The body of `POST /api/affected-clients`. With `atMost`, the change may spare some of these clients.
 * @typedef {{ credentials?: string[], providers?: string[], block?: object,
 *   anonymous?: boolean, tenant?: string, atMost?: boolean }} Selector
 */

/** The user has to read a warning, and submit again. */
export class Unconfirmed extends Error {}

/** @param {Selector} selector */
async function countClients({ credentials = [], ...others }) {
  const total = { clients: 0, isComplete: true };
  for (let at = 0; at === 0 || at < credentials.length; at += NAMES_PER_REQUEST) {
    const body = { ...others, credentials: credentials.slice(at, at + NAMES_PER_REQUEST) };
    const { clients, silentNodes } = await request('POST', 'affected-clients', {}, body);
    total.clients += clients;
    total.isComplete &&= silentNodes.length === 0;
  }
  return total;
}

/**
 * Returns null if no client is affected. A failure to count must not prevent an urgent change.
 * @param {Selector} selector
 */
export async function warningFor({ atMost, ...selector }) {
  try {
    const { clients, isComplete } = await countClients(selector);
    if (isComplete && !clients) return null;
    const text = selector.anonymous
      ? `${count(clients, 'client is', 'clients are')} connected without a login, and may be disconnected.`
      : `This disconnects ${atMost ? 'up to ' : ''}${count(clients, 'client')}.`;
    return isComplete ? text : `${text} A node did not answer, so there may be more.`;
  } catch (error) {
    if (error instanceof ApiError && error.status === 400) throw error;
    return 'This may disconnect clients. The broker could not count them.';
  }
}

/** The place for the warning in a dialog. */
export function impactWarning() {
  const element = h('div.impact', { role: 'status' });
  let shownFor = '';

  /**
   * Returns whether it shows a warning.
   * @param {Selector | null | undefined} selector
   * @param {string} [hint]
   */
  async function show(selector, hint) {
    const text = selector && await warningFor(selector);
    shownFor = text ? JSON.stringify(selector) : '';
    render(element, text && notice('warning', h('strong', text), ' ', hint));
    return Boolean(text);
  }

  /**
   * Throws `Unconfirmed` if there is a warning that the user has not seen yet.
   * @param {Selector | null | undefined} selector
   */
  async function confirm(selector) {
    if (!selector || JSON.stringify(selector) === shownFor) return;
    if (await show(selector, 'Nothing has changed yet. To continue, press the button again.')) throw new Unconfirmed();
  }

  return { element, show, confirm };
}
