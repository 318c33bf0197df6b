// The topic tree or the results of a search, with the chosen topic beside them.

import { h } from '../dom.js';
import { address } from '../router.js';
import { button, link, lookup } from '../ui.js';
import { Tree } from './topic-tree.js';

/** @param {string} wanted */
function search(wanted) {
  location.hash = /[+#]/.test(wanted)
    ? address(['topics', 'search'], { topicFilter: wanted }) : address(['topics'], { find: wanted });
}

/**
 * @param {Record<string, string | undefined>} query
 * @param {(topic: string) => Element[]} describe
 */
export function topicBrowser({ topic, find }, describe) {
  const details = h('section.chosen');
  /** @param {string} [chosen] */
  const show = (chosen) => details.replaceChildren(...chosen ? [
    h('header.section', h('h2.id', { tabindex: -1 }, chosen), button('Close', () => choose())),
    ...describe(chosen),
  ] : []);
  /**
   * Changes the address without loading the page again, so that the tree keeps its data and the focus.
   * @param {string} [chosen]
   */
  const choose = async (chosen) => {
    history.pushState(null, '', address(['topics'], { find, topic: chosen }));
    show(chosen);
    if (chosen) scrollTo(0, 0);
    else tree.element.querySelector('[aria-current]')?.focus();
    // A narrow window has no room for both.
    if (!tree.element.offsetParent) details.querySelector('h2')?.focus();
    await tree.mark(chosen);
  };
  const tree = new Tree({ find, topic, choose });
  show(topic);
  const properties = { value: find, placeholder: 'Part of its name, such as motor', required: true, maxlength: 256 };
  return [
    lookup('Find a topic', properties, 'Find', search),
    find && h('p.next', link(['topics'], {}, '← All topics'), link(['topics'], { topic: find }, 'Open the topic with exactly this name')),
    h('div.browser', tree.element, details),
  ];
}
