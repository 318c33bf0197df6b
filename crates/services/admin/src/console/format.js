// Numbers and times as text.

const whole = new Intl.NumberFormat('en', { maximumFractionDigits: 0 });
const precise = new Intl.NumberFormat('en', { maximumFractionDigits: 1 });

export function number(value) {
  if (value === null || value === undefined) return '–';
  return (Math.abs(value) < 10 ? precise : whole).format(value);
}

export const count = (value, one, many = `${one}s`) => `${number(value)} ${value === 1 ? one : many}`;

export function bytes(value) {
  if (value === null || value === undefined) return '–';
  const units = ['B', 'kB', 'MB', 'GB', 'TB'];
  let unit = 0;
  for (; value >= 1000 && unit < units.length - 1; unit += 1) value /= 1000;
  return `${number(value)}\u00a0${units[unit]}`;
}

export const milliseconds = (value) => (value >= 10_000 ? duration(value) : `${number(value)} ms`);

/** Formats a duration in its largest units, for example `3 d 4 h`. */
export function duration(ms, units = 2) {
  const seconds = Math.max(0, Math.round(ms / 1000));
  const parts = [
    [Math.floor(seconds / 86_400), 'd'],
    [Math.floor(seconds / 3600) % 24, 'h'],
    [Math.floor(seconds / 60) % 60, 'min'],
    [seconds % 60, 's'],
  ];
  const first = parts.findIndex(([value]) => value > 0);
  if (first < 0) return '0\u00a0s';
  const shown = parts.slice(first, first + units).filter(([value]) => value > 0);
  return shown.map(([value, unit]) => `${value}\u00a0${unit}`).join(' ');
}

// Sweden writes dates as in ISO 8601.
const dates = new Intl.DateTimeFormat('sv', { dateStyle: 'short' });
const times = new Intl.DateTimeFormat('sv', { timeStyle: 'medium' });

export const date = (ms) => dates.format(ms);
export const time = (ms) => times.format(ms);
export const minute = (ms) => time(ms).slice(0, 5);

/** The characters that change the direction of the text after them. */
const DIRECTION_CONTROLS = /[\u202a-\u202e\u2066-\u2069]/g;

/**
 * Shows direction controls as codes, so that a client's text cannot reverse the text around it.
 * @param {string} text
 */
export const visible = (text) => text.replace(DIRECTION_CONTROLS, (char) => `\\u{${char.charCodeAt(0).toString(16)}}`);

/**
 * The broker's order of names: runs of digits by their value, and all else by code point.
 * @param {string} a
 * @param {string} b
 */
export function naturalOrder(a, b) {
  let common = 0;
  while (common < a.length && a[common] === b[common]) common += 1;
  let start = common;
  while (/\d/.test(a.charAt(start - 1))) start -= 1;
  const [x, y] = [a, b].map((name) => name.slice(start).match(/^\d+/)?.[0]);
  if (x && y && x !== y) return Number(BigInt(x) - BigInt(y)) || x.length - y.length;
  return (a.codePointAt(common) ?? -1) - (b.codePointAt(common) ?? -1);
}

export function generatePassword() {
  const letters = 'abcdefghijkmnpqrstuvwxyzABCDEFGHJKLMNPQRSTUVWXYZ23456789';
  const random = crypto.getRandomValues(new Uint32Array(20));
  return Array.from(random, (value) => letters[value % letters.length]).join('');
}

/** Quotes a string for a POSIX shell. */
export function quote(text) {
  if (/^[\w./:@%+,-]+$/.test(text)) return text;
  const octal = (char) => Array.from(new TextEncoder().encode(char), (byte) => `\\${byte.toString(8)}`).join('');
  return `'${text.replaceAll("'", "'\\''").replace(DIRECTION_CONTROLS, (char) => `'"$(printf '${octal(char)}')"'`)}'`;
}

/** An error of the REST API as a sentence. */
export const sentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}${/[.!?]$/.test(text) ? '' : '.'}`;
