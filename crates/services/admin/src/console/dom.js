// Creates and updates elements. Text is always inserted as text, never as HTML.

import { visible } from './format.js';

const SVG = 'http://www.w3.org/2000/svg';
const SVG_TAGS = ['svg', 'use', 'path', 'line', 'rect'];
const HANDLERS = ['onclick', 'onsubmit', 'oninput', 'onchange', 'onkeydown', 'onpointermove', 'onpointerleave'];

/**
 * Creates an element: `h('p.note', { id: 'a' }, 'text', otherElement)`. The properties are optional.
 * Missing and false children are left out.
 */
export function h(selector, ...content) {
  const [tag, ...classes] = selector.split('.');
  const element = SVG_TAGS.includes(tag)
    ? document.createElementNS(SVG, tag)
    : document.createElement(tag);
  if (classes.length) element.setAttribute('class', classes.join(' '));
  const properties = content[0]?.constructor === Object ? content.shift() : {};
  for (const [name, value] of Object.entries(properties)) {
    if (HANDLERS.includes(name) || name === 'model') element[name] = value;
    else if (value || value === 0 || value === '') element.setAttribute(name, value === true ? '' : value);
  }
  // The text of a form is sent back, so it must not change.
  element.append(...nodes(content, tag === 'textarea' ? String : visible));
  return element;
}

function nodes(content, show = visible) {
  const present = content.flat(Infinity).filter((one) => one || one === 0);
  return present.map((one) => (one instanceof Node ? one : new Text(show(String(one)))));
}

const keyOf = (node) => node.dataset?.key;
const isSame = (node, next) => node?.nodeName === next.nodeName && keyOf(node) === keyOf(next);

/**
 * Changes the children of `parent` to `content`. Elements that stay the same keep their focus, their
 * selection and their scroll position. Elements with a `data-key` also keep them if they move.
 *
 * An existing element takes over the handlers of the new one. So handlers must use `event`, and not
 * refer to other elements of `content`.
 */
export function render(parent, ...content) {
  const keyed = new Map([...parent.childNodes].map((node) => [keyOf(node), node]));
  let position = parent.firstChild;
  for (const next of nodes(content)) {
    const current = keyOf(next) === undefined ? position : keyed.get(keyOf(next));
    const node = isSame(current, next) ? current : next;
    if (node !== next) update(node, next);
    if (node === position) position = position.nextSibling;
    else parent.insertBefore(node, position);
  }
  while (position) {
    const old = position;
    position = position.nextSibling;
    old.remove();
  }
}

function update(current, next) {
  if (next instanceof Text) {
    if (current.data !== next.data) current.data = next.data;
    return;
  }
  for (const { name } of [...current.attributes]) {
    // Keep `open`, so that a <details> element that the user has opened stays open.
    if (!next.hasAttribute(name) && name !== 'open') current.removeAttribute(name);
  }
  for (const { name, value } of next.attributes) {
    if (current.getAttribute(name) !== value) current.setAttribute(name, value);
  }
  for (const name of HANDLERS) {
    if (current[name] !== next[name]) current[name] = next[name];
  }
  // Custom elements render their own content from their model.
  if ('model' in next) current.model = next.model;
  else render(current, ...next.childNodes);
}
