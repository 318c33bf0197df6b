// The setting that keeps past messages, and the offer to turn it on after an upgrade.

import { canChange, ownTenant, request } from '../api.js';
import { h } from '../dom.js';
import { duration, number } from '../format.js';
import { ask } from '../forms.js';
import { live } from '../live.js';
import { announce, badge, button, facts, field, input, link, moment, notice } from '../ui.js';

/**
 * @typedef {object} Setting
 * @property {boolean} enabled
 * @property {number} maxAgeSeconds
 * @property {number} maxBytes
 * @property {string[]} excludedTopics
 * @property {string} source
 * @property {boolean} offered
 * @property {number | null} keptSince
 * @property {number | null} keptBytes
 */

const MIB = 2 ** 20;
const HOUR_SECONDS = 3600;
const PURPOSE = 'With message history, you can browse past messages and find out where each one went.';

const load = () => request('GET', 'history');
/** @param {Partial<Setting>} changes */
const save = (changes) => request('PUT', 'history', {}, changes);
/** @param {number} bytes */
const size = (bytes) => `${number(bytes / MIB)} MiB`;

/** @param {string} consequence */
export const historyIsOff = (consequence) => notice('info', h('strong', 'Message history is off.'), ` ${consequence} `,
  canChange() && !ownTenant() && link(['settings', 'history'], {}, 'Turn it on'));

/**
 * Shows `content()` if the history is on.
 * @param {string} otherwise
 * @param {() => unknown} content
 */
export const withHistory = (otherwise, content) =>
  live(0, load, (/** @type {Setting} */ { enabled }) => (enabled ? content() : historyIsOff(otherwise)));

/** Appears until an administrator has decided. */
export function historyOffer() {
  if (!canChange()) return null;
  const decline = async () => {
    await save({ enabled: false });
    announce('You can turn it on later under Settings');
    area.refresh();
  };
  const area = live(0, load, (/** @type {Setting} */ setting) => setting.offered && notice('info',
    h('p', h('strong', 'Keep past messages?'), ` ${PURPOSE}`),
    h('div.actions', button('Turn on…', () => edit(setting, area.refresh)), button('No, thanks', decline))));
  area.dataset.key = 'offer';
  return area;
}

export function historySetting() {
  /** @param {Setting} setting */
  const view = (setting) => h('div.panel',
    h('h2', 'Message history'),
    h('p', PURPOSE),
    facts(
      ['State', setting.enabled ? badge('ok', 'On') : badge('muted', 'Off')],
      ['Maximum age', duration(1000 * setting.maxAgeSeconds)],
      ['Maximum size', size(setting.maxBytes)],
      ['Kept since', setting.keptSince !== null && moment(setting.keptSince)],
      ['Size', setting.keptBytes !== null && size(setting.keptBytes)],
      ['Excluded topics', setting.excludedTopics.length ? setting.excludedTopics.map((filter) => h('div.id', filter)) : 'none']),
    setting.source === 'configuration'
      ? h('p.muted', 'The ', link(['settings'], { search: 'history.messages' }, 'configuration'), ' sets these values. Change them there.')
      : canChange() && h('div.actions',
        button(setting.enabled ? 'Change…' : 'Turn on…', () => edit(setting, area.refresh)),
        setting.enabled && button('Turn off…', () => turnOff(area.refresh))));
  const area = live(10, load, view);
  return area;
}

/**
 * @param {string} name
 * @param {number} value
 */
const amount = (name, value) => input(name, { type: 'number', min: 0, step: 'any', required: true, value });

/**
 * @param {Setting} setting
 * @param {() => void} onDone
 */
const edit = ({ enabled, maxAgeSeconds, maxBytes, excludedTopics }, onDone) => ask({
  title: 'Keep past messages',
  content: [
    field('Maximum age (hours)', amount('hours', maxAgeSeconds / HOUR_SECONDS)),
    field('Maximum size (MiB)', amount('mib', maxBytes / MIB), 'At either limit, the oldest messages are deleted.'),
    field('Excluded topics', h('textarea', { name: 'excluded', rows: 3, spellcheck: 'false' }, excludedTopics.join('\n')),
      'One topic filter per line. Nobody can browse or replay these messages, and backups omit the delivered ones. They stay on disk as long as the others.'),
    h('p', 'Only administrators, and viewers whom you allow it, can browse past payloads. The audit log records who does.'),
  ],
  submit: enabled ? 'Save' : 'Turn on',
  async run(form) {
    // A stray space would keep a filter from matching, but a saved filter must stay as it is.
    const lines = String(form.get('excluded')).split(/\r?\n/).map((line) => (excludedTopics.includes(line) ? line : line.trim()));
    await save({
      enabled: true,
      maxAgeSeconds: Math.round(Number(form.get('hours')) * HOUR_SECONDS),
      maxBytes: Math.round(Number(form.get('mib')) * MIB),
      excludedTopics: lines.filter(Boolean),
    });
    onDone();
    return 'Message history is on';
  },
});

/** @param {() => void} onDone */
const turnOff = (onDone) => ask({
  title: 'Turn message history off?',
  content: h('p', 'Past messages become unreadable, and replays pause. Queued and retained messages stay.'),
  submit: 'Turn off',
  danger: true,
  async run() {
    await save({ enabled: false });
    onDone();
    return 'Message history is off';
  },
});
