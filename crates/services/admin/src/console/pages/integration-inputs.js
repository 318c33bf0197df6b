// Inputs for the settings of an integration.
//
// The broker shows a stored secret as null. It keeps a secret that is null or missing, and removes one that is ''.

import { h } from '../dom.js';
import { button, field } from '../ui.js';

/**
 * @typedef {object} Setting
 * @property {string[]} path Where the value is in the configuration.
 * @property {string} label
 * @property {'long' | 'lines' | 'number' | 'flag' | 'pairs' | 'list' | 'set'} [kind] By default, one line of text.
 * @property {[any, string][]} [choices] Values and their labels. The first is the default, except in a set.
 * @property {string} [hint]
 * @property {string} [placeholder]
 * @property {boolean} [required]
 * @property {boolean} [optional] Without any lines, the setting is left out.
 * @property {boolean} [secret]
 * @property {boolean | string} [usual] The default of a flag, or the value of an empty text.
 * @property {number} [unit] The stored number is this many times the shown one.
 * @property {string} [authentication] The only type of credentials that uses the setting.
 * @property {string} [item] What one entry of pairs or of a list is called.
 * @property {Setting[]} [columns] The settings of each entry in a list.
 */

/** `read` returns undefined for the default. @typedef {{ element: HTMLElement, read: () => any }} Input */
/** @typedef {(setting: Setting, value: any) => Input} Builder */

const PLAIN = { autocomplete: 'off', spellcheck: 'false' };

/** @type {Builder} */
function text({ label, hint, kind, placeholder, required, secret, usual }, value) {
  const isStored = secret && value === null;
  const properties = { ...PLAIN, required, placeholder: isStored ? 'unchanged' : placeholder };
  const control = kind === 'long' ? h('textarea', { ...properties, rows: 3 }, value)
    : h('input', { ...properties, value, ...(secret && { type: 'password', autocomplete: 'new-password' }) });
  // A browser changes the line breaks of a text, so an untouched one keeps its stored value.
  const shown = control.value;
  const read = () => (control.value === shown ? value : control.value) || usual;
  if (!isStored) return { element: field(label, control, hint), read };
  const remove = flag({ path: [], label: `Remove the stored ${label.toLowerCase()}` }, false);
  return {
    element: h('div.fields', field(label, control, hint), remove.element),
    read: () => read() ?? (remove.read() ? '' : null),
  };
}

/** @type {Builder} */
function lines({ label, hint, placeholder, required, optional }, value) {
  /** @type {HTMLTextAreaElement} */
  const control = h('textarea', { ...PLAIN, rows: 2, placeholder, required }, [value].flat().join('\n'));
  const read = () => {
    const all = control.value.split('\n').map((line) => line.trim()).filter(Boolean);
    return optional && !all.length ? undefined : all;
  };
  return { element: field(label, control, hint), read };
}

/** @type {Builder} */
function number({ label, hint, placeholder, unit = 1 }, value) {
  const shown = typeof value === 'number' ? value / unit : value;
  const control = h('input', { type: 'number', min: 0, step: unit === 1 ? 1 : 'any', placeholder, value: shown });
  return { element: field(label, control, hint), read: () => (control.value ? Math.round(control.value * unit) : undefined) };
}

/** @type {Builder} */
function flag({ label, usual = false }, value) {
  const checked = typeof value === 'boolean' ? value : usual;
  const control = h('input', { type: 'checkbox', checked });
  return { element: h('label.check', control, label), read: () => (control.checked === checked ? value : control.checked) };
}

/** @type {Builder} */
function choice({ label, hint, choices = [] }, value) {
  const isListed = (value ?? '') === '' || choices.some(([one]) => one === value);
  const all = isListed ? choices : [...choices, [value, String(value)]];
  const control = h('select', all.map(([one, name]) => h('option', { selected: one === value }, name)));
  const shown = control.selectedIndex;
  const read = () => (control.selectedIndex === shown ? value : all[control.selectedIndex][0]);
  return { element: field(label, control, hint), read };
}

/** @type {Builder} */
function set({ label, hint, choices = [] }, value) {
  const chosen = [value ?? []].flat();
  // The broker explains an unknown value, so it must not vanish here.
  const all = new Map([...choices, ...chosen.filter((one) => !choices.some(([known]) => known === one))
    .map((one) => /** @type {[any, string]} */ ([one, String(one)]))]);
  const boxes = [...all].map(([one, name]) => ({ one, ...flag({ path: [], label: name }, chosen.includes(one)) }));
  const read = () => boxes.filter((box) => box.read()).map(({ one }) => one);
  return {
    element: h('fieldset', h('legend', label), hint && h('small', hint), boxes.map(({ element }) => element)),
    read: () => (read().length ? read() : undefined),
  };
}

/** Entries that the user can add and remove. @type {(setting: Setting, values: any[], build: (value?: any) => Input) => Input} */
function entries({ label, hint, item }, values, build) {
  /** @type {Set<Input>} */
  const inputs = new Set();
  const rows = h('div.rules');
  const addButton = button(`Add a ${item}`, () => add().querySelector('input')?.focus());
  /** @type {(value?: any) => HTMLElement} */
  const add = (value) => {
    const input = build(value);
    inputs.add(input);
    input.element.append(button('Remove', () => {
      inputs.delete(input);
      input.element.remove();
      addButton.focus();
    }));
    return rows.appendChild(input.element);
  };
  values.forEach(add);
  return {
    element: h('fieldset', h('legend', label), hint && h('small', hint), rows, addButton),
    read: () => [...inputs].map(({ read }) => read()),
  };
}

/** @type {Builder} */
function pairs(setting, object) {
  const stored = Object.entries(object ?? {});
  const { element, read } = entries(setting, stored, ([name, value] = []) => {
    const isSecret = value === null;
    const key = h('input',
      { ...PLAIN, 'aria-label': `Name of the ${setting.item}`, placeholder: 'name', value: name, required: true, readonly: isSecret });
    const control = h('input',
      { ...PLAIN, 'aria-label': `Value of the ${setting.item}`, placeholder: isSecret ? 'unchanged' : 'value', value });
    const shown = control.value;
    const isUntouched = () => value !== undefined && control.value === shown;
    return { element: h('div.rule', key, control), read: () => [key.value, isUntouched() ? value : control.value] };
  });
  // The secrets whose rows remain override these entries.
  const removals = stored.filter(([, value]) => value === null).map(([name]) => [name, '']);
  return { element, read: () => (removals.length + read().length ? Object.fromEntries([...removals, ...read()]) : undefined) };
}

/** @type {Builder} */
function list(setting, values) {
  const { columns = [] } = setting;
  const { element, read } = entries(setting, [values || []].flat(), (entry = {}) => {
    const inputs = columns.map((column) => ({ name: column.path[0], ...inputFor(column, entry[column.path[0]]) }));
    return {
      element: h('div.rule.labelled', inputs.map((input) => input.element)),
      read: () => ({ ...entry, ...Object.fromEntries(inputs.map((input) => [input.name, input.read()])) }),
    };
  });
  return { element, read: () => (read().length ? read() : undefined) };
}

/** @type {Builder} */
export function inputFor(setting, value) {
  const builders = { text, long: text, lines, number, flag, pairs, list, set, choice };
  return builders[setting.kind ?? (setting.choices ? 'choice' : 'text')](setting, value);
}
