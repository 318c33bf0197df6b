// The number of problems in the menu, so that no page hides an outage.

import { get } from './api.js';
import { h } from './dom.js';
import { count } from './format.js';
import { live } from './live.js';

/** @param {{ data: import('./problems.js').Problem[] } | null} problems */
function view(problems) {
  if (!problems) return h('span.count', { title: 'The problems cannot be loaded' }, '?');
  const active = problems.data.filter(({ silenced }) => !silenced);
  const critical = active.filter(({ severity }) => severity === 'critical').length;
  const title = `${count(active.length, 'problem')}${critical ? `, ${critical} critical` : ''}`;
  return active.length > 0 && h(`span.count.${critical ? 'error' : 'warning'}`, { title }, active.length);
}

/** For screen readers, the count describes its link instead of changing the link's name. */
export function problemCount() {
  const area = live(5, () => get('problems').catch(() => null), view);
  area.replaceChildren();
  return Object.assign(area, { id: 'problem-count', ariaHidden: 'true' });
}
