// Shows the payload of a message as text, JSON or hex.

import { h, render } from './dom.js';
import { bytes, number } from './format.js';

const SHOWN_BYTES = 16_384;

export const decode = (base64) => Uint8Array.from(atob(base64), (char) => char.charCodeAt(0));

/** The text, or null if the payload is not text. */
function textOf(data, isTruncated) {
  try {
    const text = new TextDecoder('utf-8', { fatal: true }).decode(data, { stream: isTruncated });
    return /[\0-\x08\x0e-\x1f]/.test(text) ? null : text;
  } catch {
    return null;
  }
}

/** Keeps numbers as they are written. JavaScript would round long ones. */
const keepNumbers = (_, value, context) => (typeof value === 'number' && context ? JSON.rawJSON(context.source) : value);

function jsonOf(text) {
  try {
    const json = /^\s*[[{]/.test(text) && JSON.stringify(JSON.parse(text, keepNumbers), null, 2);
    // Indentation makes deeply nested values very long.
    return json && json.length <= 10 * SHOWN_BYTES ? json : null;
  } catch {
    return null;
  }
}

function hexOf(data) {
  const lines = [];
  for (let at = 0; at < data.length; at += 16) {
    const part = [...data.slice(at, at + 16)];
    const hex = part.map((byte) => byte.toString(16).padStart(2, '0')).join(' ');
    const text = part.map((byte) => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : '.')).join('');
    lines.push(`${at.toString(16).padStart(4, '0')}  ${hex.padEnd(47)}  ${text}`);
  }
  return lines.join('\n');
}

/** One line for lists. */
export function preview(data, size = data.length) {
  if (!data.length) return 'empty';
  const text = textOf(data.slice(0, 200), size > 200);
  return text === null ? `binary, ${bytes(size)}` : text.slice(0, 200);
}

/**
 * What the broker has made of a payload whose topic has a schema.
 * @typedef {{ messageType: string, json?: unknown, preview?: string, error?: string, note?: string }} Decoded
 */

/** @param {Decoded} decoded */
export const decoding = ({ messageType, error, note }) => h('p.muted',
  error ? `Cannot decode this as ${messageType}: ${error}.` : `Decoded as ${messageType}${note ? `; ${note}` : ''}.`);

/** @param {Decoded} decoded */
export const decodedText = ({ json, preview: start }) => (json === undefined ? start : JSON.stringify(json, null, 2));

/**
 * @param {Uint8Array} data
 * @param {number} [size] The size of the whole payload, if `data` is only its beginning.
 * @param {Decoded} [decoded]
 */
export function payload(data, size = data.length, decoded = undefined) {
  const shown = data.slice(0, SHOWN_BYTES);
  const text = textOf(data, size > data.length);
  const json = (decoded && decodedText(decoded)) ?? jsonOf(text);
  const views = { JSON: json, Text: text?.slice(0, SHOWN_BYTES), Hex: hexOf(shown) };
  const names = Object.keys(views).filter((name) => typeof views[name] === 'string');
  const area = h('div.payload');
  const choose = (chosen) => render(area,
    h('div.choices', names.map((name) =>
      h('button', { type: 'button', 'aria-pressed': String(name === chosen), onclick: () => choose(name) }, name)),
    h('span', bytes(size), size > shown.length && chosen !== 'JSON' && `, the first ${number(shown.length)} bytes are shown`)),
    h('pre', { tabindex: 0 }, views[chosen] || 'empty'),
    decoded && decoding(decoded));
  choose(names[0]);
  return area;
}
