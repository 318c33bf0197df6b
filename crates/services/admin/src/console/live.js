// Parts of a page that load their data, and stay up to date.

import { h, render } from './dom.js';
import { sentence, time } from './format.js';
import { notice, problem } from './ui.js';

/** Says that the page shows old data, while the broker does not answer. */
export const staleness = h('div', { role: 'status' });
const failed = new Map();

function report(area, failure) {
  if (failure) failed.set(area, failure);
  else failed.delete(area);
  for (const other of failed.keys()) if (!other.isConnected) failed.delete(other);
  const [oldest] = [...failed.values()].sort((a, b) => a.since - b.since);
  render(staleness, oldest && notice('warning',
    `${sentence(oldest.message)} Showing data from ${time(oldest.since)}. The console keeps trying.`));
}

/**
 * Shows `view(await load())`, and repeats this every `seconds` (0: never). If loading fails, the last
 * data stays visible. Create elements with a state of their own outside of `view`, with a `data-key`.
 *
 * `seconds` can be a function of the seconds that loading took.
 * Call `refresh()` on the returned element to load the data at once.
 */
export function live(seconds, load, view) {
  const area = h('div.live', h('p.loading', 'Loading…'));
  let timer;
  let shownAt = 0;
  let latest = 0;
  area.refresh = async () => {
    clearTimeout(timer);
    latest += 1;
    const request = latest;
    const start = performance.now();
    try {
      // Do not refresh a hidden page, to avoid needless load on the broker.
      if (!document.hidden || !shownAt) {
        const data = await load();
        if (request !== latest) return;
        render(area, view(data));
        shownAt = Date.now();
        report(area, null);
      }
    } catch (error) {
      if (request !== latest) return;
      if (shownAt) report(area, { message: error.message, since: shownAt });
      else render(area, problem(error));
    }
    const pause = typeof seconds === 'function' ? seconds((performance.now() - start) / 1000) : seconds;
    if (pause) timer = setTimeout(() => area.isConnected && area.refresh(), pause * 1000);
  };
  area.refresh();
  return area;
}
