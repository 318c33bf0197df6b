// The form that creates, changes and tests an integration.

import { ApiError, get, request } from '../api.js';
import { h, render } from '../dom.js';
import { sentence } from '../format.js';
import { ask, show } from '../forms.js';
import { button, command, field, input, notice, problem, select } from '../ui.js';
import { inputFor } from './integration-inputs.js';
import { TYPES } from './integration-types.js';

/** @typedef {Record<string, any>} Json */
/** @typedef {import('./integration-inputs.js').Setting} Setting */
/** @typedef {import('./integration-inputs.js').Input} Input */

/** The broker first tests the connection, and may then read the waiting messages. */
const SAVE_TIMEOUT_MS = 30_000;

/** Removes a value and the objects that this leaves empty. @type {(object: any, path: string[]) => any} */
function take(object, [name, ...rest]) {
  if (typeof object !== 'object' || object === null) return undefined;
  const value = rest.length ? take(object[name], rest) : object[name];
  if (!rest.length || JSON.stringify(object[name]) === '{}') delete object[name];
  return value;
}

/** @type {(object: Json, path: string[], value: any) => void} */
function put(object, [name, ...rest], value) {
  if (value === undefined) return;
  if (rest.length) put(object[name] ??= {}, rest, value);
  else object[name] = value;
}

/** @type {(text: string) => Json} */
function parseObject(text) {
  const value = JSON.parse(text.trim() || '{}');
  if (value?.constructor !== Object) throw new Error('expected a JSON object');
  return value;
}

/** The inputs for one type. Settings without an input stay in a JSON text. @type {(type: string, configuration: Json) => Input} */
function settingsOf(type, configuration) {
  const { main, sections } = TYPES[type];
  const rest = structuredClone(configuration);
  /** @type {{ setting: Setting, stored: any, box: HTMLFieldSetElement, input: Input }[]} */
  const all = [];
  /** @type {(setting: Setting) => HTMLElement} */
  const add = (setting) => {
    const stored = take(rest, setting.path);
    const created = inputFor(setting, stored);
    const box = h('fieldset.fields', created.element);
    all.push({ setting, stored, box, input: created });
    return box;
  };
  const credentialsType = () => all.find(({ setting }) => setting.path.at(-1) === 'type');
  const showCredentials = () => {
    const chosen = credentialsType()?.input.read();
    for (const { setting: { authentication }, box } of all) {
      box.hidden = Boolean(authentication) && authentication !== chosen;
      // The browser validates a hidden input, unless it is disabled.
      box.disabled = box.hidden;
    }
  };
  // Pasted settings move to their inputs, which would otherwise override them.
  const moveToInputs = () => {
    try {
      const pasted = parseObject(others.value);
      for (const one of all) {
        const value = take(pasted, one.setting.path);
        if (value === undefined) continue;
        one.input = inputFor(one.setting, value);
        one.box.replaceChildren(one.input.element);
      }
      others.value = JSON.stringify(pasted, null, 2);
      others.setCustomValidity('');
    } catch (error) {
      others.setCustomValidity(String(error));
    }
  };
  const inputs = [main.map(add), Object.entries(sections).map(([title, settings]) => section(title, settings.map(add)))];
  const others = h('textarea', { rows: 4, spellcheck: 'false', onchange: moveToInputs }, JSON.stringify(rest, null, 2));
  showCredentials();
  return {
    element: h('div.fields', { onchange: showCredentials }, inputs,
      section('JSON', field('Other settings', others, 'Settings that have no input above. You can paste a whole configuration.'))),
    read() {
      const result = parseObject(others.value);
      const keepsHidden = credentialsType()?.input.read() === credentialsType()?.stored;
      for (const { setting, stored, box, input: { read } } of all) {
        const removed = setting.secret && stored === null ? '' : undefined;
        const hidden = keepsHidden ? stored : removed;
        put(result, setting.path, box.hidden ? hidden : read());
      }
      return result;
    },
  };
}

/** @type {(title: string, content: any) => HTMLElement} */
function section(title, content) {
  const details = h('details', h('summary', title), h('div.fields', content));
  // The browser cannot point to an invalid input in a closed section.
  details.addEventListener('invalid', () => { details.open = true; }, true);
  return details;
}

/** @type {(type: string, available: string[], configuration: Json) => Input} */
function missingFeature(type, available, configuration) {
  const features = [...new Set([type, ...available].map((name) => TYPES[name].feature))].filter(Boolean);
  const element = notice('info', `This program was built without the ${type} integration. Use the Docker image, or build it with:`,
    command(`cargo build --release --features ${features}`));
  return { element, read: () => configuration };
}

/** @param {string} defaultTopic */
export const exampleFields = (defaultTopic) => [
  field('Example topic', input('exampleTopic', { placeholder: defaultTopic })),
  field('Example payload', input('examplePayload', { placeholder: '{"temperature":21.5}' })),
];

/** @param {FormData} form */
export const exampleQuery = (form) => ({ topic: form.get('exampleTopic'), payload: form.get('examplePayload') });

/** @type {(result: { example: Json, warning: string | null }, type: string) => HTMLElement} */
function testResult({ example, warning }, type) {
  if (TYPES[type].isSource) return notice('ok', `The Kafka topics exist. Records would be published to topics like ${example.topic}.`);
  const reached = warning ? `The target can be reached, but ${warning}.` : 'The target can be reached.';
  if (typeof example.rejected === 'string') {
    return notice('warning', `${reached} The example message would be rejected: ${example.rejected}`);
  }
  if (example.skipped === true) return notice('warning', `${reached} The settings exclude the example message.`);
  const lines = Object.entries(example).map(([name, value]) => `${name}: ${typeof value === 'string' ? value : JSON.stringify(value)}`);
  return notice(warning ? 'warning' : 'ok', `${reached} For an example message, it would get:`,
    h('pre.wrapped', { tabindex: 0 }, lines.join('\n')));
}

/** @type {(draft: (form: FormData) => Json, result: HTMLElement) => HTMLElement[]} */
function connectionTest(draft, result) {
  const test = async () => {
    const form = result.closest('form');
    if (!form?.reportValidity()) return;
    render(result, h('p', 'Connecting…'));
    try {
      const values = new FormData(form);
      const body = draft(values);
      render(result, testResult(await request('POST', 'integration/check', exampleQuery(values), body), body.type));
    } catch (error) {
      render(result, problem(error));
    }
    result.scrollIntoView({ block: 'nearest' });
  };
  const example = h('div.fields', exampleFields('matches the first filter'));
  // Without this, Enter would save the integration.
  example.onkeydown = (/** @type {KeyboardEvent} */ event) => {
    if (event.key !== 'Enter') return;
    event.preventDefault();
    test();
  };
  return [section('Example message for the test', example), button('Test', test), result];
}

/** @type {(integration: Json | null, onDone: () => void) => Promise<void>} */
export async function edit(integration, onDone) {
  const available = await get('integration/types');
  /** Each type keeps its inputs while another is chosen. @type {Record<string, Input>} */
  const inputs = {};
  /** @type {(type: string) => Input} */
  const inputsOf = (type) => {
    const { clientConfiguration, ...shared } = integration?.configuration ?? { topicFilters: ['#'] };
    const initial = TYPES[type].isSource ? {} : { ...TYPES[type].initial, ...shared };
    const configuration = type === integration?.type ? { ...shared, clientConfiguration } : initial;
    inputs[type] ??= available.includes(type) ? settingsOf(type, configuration) : missingFeature(type, available, configuration);
    return inputs[type];
  };
  const titles = Object.fromEntries(Object.entries(TYPES).map(([name, { title }]) => [name, title]));
  const type = select('type', titles, integration?.type ?? 'HTTP');
  const settings = h('div', inputsOf(type.value).element);
  const result = h('div', { role: 'status' });
  type.onchange = () => {
    settings.replaceChildren(inputsOf(type.value).element);
    render(result);
  };
  /** @param {FormData} form */
  const draft = (form) => ({
    id: integration?.id,
    name: form.get('name'),
    type: type.value,
    enabled: integration?.enabled ?? true,
    additionalInfo: integration?.additionalInfo,
    configuration: inputsOf(type.value).read(),
  });
  const [example, ...test] = connectionTest(draft, result);
  const showExample = () => { example.hidden = Boolean(TYPES[type.value].isSource); };
  type.addEventListener('change', showExample);
  showExample();
  const confirmation = h('div');
  // The confirmation is for the number that the user has seen.
  settings.addEventListener('input', () => render(confirmation));
  /** @param {unknown} error */
  const offerDiscard = (error) => {
    if (error instanceof ApiError && error.status === 409) {
      render(confirmation, h('label.check', h('input', { type: 'checkbox', name: 'discard' }),
        'Discard the waiting messages that the new condition excludes'));
    }
    throw error;
  };
  ask({
    title: integration ? `Edit ${integration.name}` : 'New integration',
    content: [
      field('Name', input('name', { value: integration?.name, required: true })),
      field('Type', type),
      settings,
      example,
      test,
      h('label.check', h('input', { type: 'checkbox', name: 'skipCheck' }), 'Save even if the target cannot be reached'),
      confirmation,
    ],
    submit: integration ? 'Save' : 'Create',
    danger: false,
    /** @param {FormData} form */
    async run(form) {
      const options = { check: String(!form.has('skipCheck')), discard: form.has('discard') };
      const { name, warning } = await request('POST', 'integration', options, draft(form), SAVE_TIMEOUT_MS).catch(offerDiscard);
      onDone();
      return warning ? show(`${name} is saved`, notice('warning', sentence(warning))) : `${name} is saved`;
    },
  });
}
