// The packets of one client, as `sluice ctl trace` shows them.

import { stream } from '../api.js';
import { h, render } from '../dom.js';
import { bytes, count, number, time } from '../format.js';
import { whileOnPage } from '../past.js';
import { decode, payload, preview } from '../payload.js';
import { problem } from '../ui.js';

const MAX_ROWS = 1000;

/**
 * An event of `/api/client-session/trace`.
 * @typedef {object} Entry
 * @property {string} type
 * @property {number} time
 * @property {number} [connection]
 * @property {string} [text]
 * @property {string} [from]
 * @property {string} [packet]
 * @property {{name: string, value: string | number | boolean | null}[]} [fields]
 * @property {string} [payload]
 * @property {number} [payloadSize]
 * @property {string} [error]
 * @property {string} [bytes]
 * @property {number} [omittedBytes]
 */

/**
 * Returns the button that starts and stops the trace, and the section that shows it.
 * @param {string} clientId
 */
export function clientTrace(clientId) {
  const list = h('ol.trace', { tabindex: 0, 'aria-label': 'Packets' });
  const state = h('div', { role: 'status' });
  const section = h('section', { hidden: true }, h('h2', 'Packet trace'), state, list);
  /** @type {AbortController | undefined} */
  let running;
  /** @type {Entry[]} */
  let arrived = [];
  let removed = 0;

  const showState = () => render(state, h('p.muted',
    running ? 'The trace runs for 10 minutes, or until you leave this page.' : 'The trace has stopped.',
    removed > 0 && ` The ${count(removed, 'oldest entry is', 'oldest entries are')} no longer shown.`));

  // Entries arrive in bursts, and measuring the list for each one would freeze the page.
  const draw = () => {
    const isAtEnd = list.scrollTop + list.clientHeight >= list.scrollHeight - 8;
    removed += Math.max(0, list.children.length + arrived.length - MAX_ROWS);
    list.append(...arrived.slice(-MAX_ROWS).map(row));
    arrived = [];
    while (list.children.length > MAX_ROWS) list.firstChild.remove();
    if (isAtEnd) list.scrollTop = list.scrollHeight;
    if (running) showState();
  };

  const stop = () => {
    draw();
    running?.abort();
    running = undefined;
    toggle.textContent = 'Trace packets';
    showState();
  };

  /** @param {string} _ @param {Entry} entry */
  const receive = (_, entry) => {
    if (arrived.push(entry) === 1) setTimeout(draw);
    if (entry.type === 'ENDED') stop();
  };

  async function start() {
    running = whileOnPage();
    const { signal } = running;
    list.replaceChildren();
    removed = 0;
    section.hidden = false;
    toggle.textContent = 'Stop the trace';
    showState();
    try {
      await stream('client-session/trace', { clientId }, signal, receive);
      throw new Error('The broker has ended the trace');
    } catch (error) {
      if (signal.aborted) return;
      stop();
      render(state, problem(error));
    }
  }

  const toggle = h('button', { type: 'button', onclick: () => (running ? stop() : start()) }, 'Trace packets');
  return { toggle, section };
}

/** @param {Entry} entry */
function row(entry) {
  const at = h('time', `${time(entry.time)}.${String(entry.time % 1000).padStart(3, '0')}`);
  const connection = h('span.muted', entry.connection && `#${entry.connection}`);
  if (!entry.packet) {
    const isGap = ['SKIPPED', 'NOTICE'].includes(entry.type);
    return h(isGap ? 'li.event.gap' : 'li.event', at, connection, h('p', h('bdi', entry.text)));
  }
  const isFromClient = entry.from === 'CLIENT';
  return h(entry.error ? 'li.invalid' : 'li', at, connection,
    h(isFromClient ? 'span.sender.device' : 'span.sender', isFromClient ? 'client →' : '← broker'),
    h('strong', entry.packet),
    h('div.parts', entry.error ? invalid(entry) : parts(entry)));
}

/** @param {Entry} entry */
const invalid = ({ error, bytes: digits, omittedBytes = 0 }) => [
  h('p', `Invalid: ${error}`),
  h('code', digits, omittedBytes > 0 && h('span.muted', ` (${number(omittedBytes)} more not shown)`)),
];

/** @param {string} name @param {string | number | boolean | null} value */
const part = (name, value) => h('span', h('span.muted', name), ' ',
  value === null ? h('em.muted', 'hidden') : h('span.id', value === '' ? '""' : String(value)));

/** @param {Entry} entry */
function parts({ fields = [], payload: base64, payloadSize, text }) {
  const all = [...fields.map(({ name, value }) => part(name, value)), text && h('em.muted', text)];
  if (payloadSize === undefined) return all;
  if (base64 === undefined) return [...all, part('payloadSize', bytes(payloadSize)), part('payload', null)];
  const data = decode(base64);
  const details = h('details', h('summary', h('span.id', preview(data, payloadSize))));
  details.addEventListener('toggle', () => details.append(payload(data, payloadSize)), { once: true });
  return [...all, details];
}
