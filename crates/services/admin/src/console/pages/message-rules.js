// The message rules: one tab for each kind.

import { canChange, request } from '../api.js';
import { h } from '../dom.js';
import { ask, panel } from '../forms.js';
import { live } from '../live.js';
import { grid } from '../table.js';
import { action, button, empty, facts, field, heading, input, notice, prose, select, tabs } from '../ui.js';
import { rewritePreview } from './rewrite-preview.js';

/**
 * @typedef {Record<string, string | number>} Rule
 * @typedef {ReturnType<typeof rewritePreview> | null} Preview Only rewrite rules have one.
 * @typedef {(rules: Rule[], preview: Preview) => Promise<void>} Save
 *
 * @typedef {object} Field
 * @property {string} name
 * @property {string} label
 * @property {string} [example]
 * @property {string} [hint]
 * @property {Record<string, string> | string[]} [options] An array labels the numbers from 0.
 *
 * @typedef {{ name: string, title: string, purpose: string, fields: Field[] }} Kind
 */

/** @type {Field} */
const TOPIC_FILTER = { name: 'topic_filter', label: 'Topic filter', example: 'plant/#' };

/** @type {Kind} */
const REWRITE = {
  name: 'rewrite',
  title: 'Rewrite',
  purpose: 'Devices keep their old topics, and everybody else uses new ones. The first rule whose source topic '
    + 'matches decides. Clients need permission for both topics.',
  fields: [
    {
      name: 'action',
      label: 'Applies to',
      options: { all: 'Messages and subscriptions', publish: 'Messages', subscribe: 'Subscriptions' },
    },
    { name: 'source_topic', label: 'Source topic', example: 'old/#', hint: 'A filter that selects the topics.' },
    { name: 're', label: 'Regular expression', example: '^old/(.+)$', hint: 'If it does not match, the topic stays.' },
    { name: 'dest_topic', label: 'New topic', example: 'new/$1', hint: 'Can contain $1, $2, ${clientid} and ${username}.' },
  ],
};

/** @type {Kind[]} */
const KINDS = [REWRITE, {
  name: 'sender',
  title: 'Sender properties',
  purpose: 'On these topics, MQTT 5 subscribers receive the user properties `$clientid`, `$client_username` and '
    + '`$timestamp`. Publishers cannot forge them.',
  fields: [TOPIC_FILTER],
}, {
  name: 'streams',
  title: 'Streams',
  purpose: 'Clients can replay the past messages of these topics, by subscribing to `$stream/NAME`.',
  fields: [{ name: 'name', label: 'Name', example: 'plant' }, TOPIC_FILTER],
}, {
  name: 'auto-subscribe',
  title: 'Subscribe at connect',
  purpose: 'Each client gets these subscriptions when it connects, if its topic rules allow them.',
  fields: [
    {
      name: 'topic',
      label: 'Topic filter',
      example: 'commands/${clientid}',
      hint: 'Can contain ${clientid}, ${username}, ${host} and ${port}.',
    },
    { name: 'qos', label: 'QoS', options: ['0', '1', '2'] },
    { name: 'rh', label: 'Send retained messages', options: ['Always', 'The first time', 'Never'] },
    { name: 'rap', label: 'Retain As Published', options: ['No', 'Yes'] },
    { name: 'nl', label: 'No Local', options: ['No', 'Yes'] },
  ],
}];

/** @param {{ path: string[] }} route */
export function messageRules({ path }) {
  const kind = KINDS.find(({ name }) => name === path[1]) ?? REWRITE;
  const resource = `rules/${kind.name}`;
  /** @type {(shown: Rule[]) => Save} */
  const saveOver = (shown) => async (replace, preview) => {
    const rules = await request('GET', resource);
    try {
      if (JSON.stringify(rules) !== JSON.stringify(shown)) {
        throw new Error('somebody else has changed these rules; look at the new list, and start again');
      }
      await (preview ? preview.save({ replace }) : request('PUT', resource, {}, replace));
    } finally {
      await list.refresh();
    }
  };
  /** @param {Rule[]} rules */
  const view = (rules) => (rules.length ? ruleTable(kind, rules, saveOver(rules)) : empty('There are no such rules'));
  const list = live(30, () => request('GET', resource), view);
  const add = () => edit('New rule', kind, {}, async (rule, preview) => {
    await (preview ? preview.save({ add: rule }) : request('POST', resource, {}, rule));
    await list.refresh();
  });
  return [
    heading('Message rules'),
    tabs('Message rules', ['rules', kind.name], KINDS.map(({ name, title }) => [['rules', name], title])),
    h('div.toolbar', h('p.muted', prose(kind.purpose)), h('div.actions',
      kind === REWRITE && action('Check subscriptions', applyAgain), action('New rule', add))),
    kind.name === 'streams' && live(30, () => request('GET', 'history'), historyWarning),
    list,
    kind === REWRITE && rewriteTest(),
  ];
}

/**
 * @param {Kind} kind
 * @param {Rule[]} rules
 * @param {Save} save
 */
function ruleTable(kind, rules, save) {
  /** @param {Field} shown */
  const column = ({ name, label, options }) => ({
    title: label,
    /** @param {number} index */
    cell(index) {
      const value = String(rules[index][name] ?? 0);
      return options ? new Map(Object.entries(options)).get(value) : h('span.id', value);
    },
  });
  /** @type {(index: number, removed: number, ...added: Rule[]) => Rule[]} */
  const spliced = (index, removed, ...added) => [...rules.slice(0, index), ...added, ...rules.slice(index + removed)];
  /** @param {number} index */
  const moveUp = async (index) => {
    const replace = spliced(index - 1, 2, rules[index], rules[index - 1]);
    const preview = rewritePreview();
    const run = () => save(replace, preview);
    if (!await preview.load({ replace })) await run();
    else ask({ title: `Move rule ${index + 1} up?`, content: preview.element, submit: 'Move up', run });
  };
  /** @param {number} index */
  const remove = async (index) => {
    const replace = spliced(index, 1);
    const preview = previewFor(kind);
    await preview?.load({ replace });
    ask({
      title: `Delete rule ${index + 1}?`,
      content: [facts(...kind.fields.map(column).map(({ title, cell }) => [title, cell(index)])), preview?.element],
      submit: 'Delete',
      danger: true,
      run: () => save(replace, preview).then(() => 'The rule is deleted'),
    });
  };
  /** @param {number} index */
  const buttons = (index) => [
    kind === REWRITE && index > 0 && button('Move up', () => moveUp(index)),
    button('Edit', () =>
      edit(`Rule ${index + 1}`, kind, rules[index], (rule, preview) => save(spliced(index, 1, rule), preview))),
    button('Delete', () => remove(index)),
  ];
  const columns = [
    { title: 'Number', cell: (/** @type {number} */ index) => index + 1 },
    ...kind.fields.map(column),
    canChange() && { title: 'Actions', class: 'buttons', cell: buttons },
  ];
  return grid(columns, [...rules.keys()], String);
}

/**
 * @param {string} title
 * @param {Kind} kind
 * @param {Rule} rule
 * @param {(rule: Rule, preview: Preview) => Promise<void>} save
 */
function edit(title, kind, rule, save) {
  const preview = previewFor(kind);
  const inputs = kind.fields.map(({ name, label, example, hint, options }) => field(label, options
    ? select(name, options, String(rule[name]))
    : input(name, { required: true, value: rule[name], placeholder: example }), hint));
  ask({
    title,
    content: [inputs, preview?.element],
    submit: 'Save',
    async run(form) {
      const values = kind.fields.map(({ name, options }) =>
        [name, Array.isArray(options) ? Number(form.get(name)) : form.get(name)]);
      await save(Object.fromEntries(values), preview);
      return 'The rule is saved';
    },
  });
}

/** @param {Kind} kind */
const previewFor = (kind) => (kind === REWRITE ? rewritePreview() : null);

async function applyAgain() {
  const preview = rewritePreview();
  await preview.load({});
  ask({
    title: 'Subscriptions that do not follow the rules',
    content: preview.element,
    submit: 'Save the rules again',
    run: () => preview.save({}).then(() => 'The rules are saved'),
  });
}

/** @param {{ enabled: boolean }} history */
const historyWarning = ({ enabled }) =>
  !enabled && notice('warning', 'Message history is off, so clients cannot replay streams.');

function rewriteTest() {
  /** @param {FormData} form */
  const run = async (form) => {
    const { publish, subscribe } = await request('GET', 'rewrite-test', Object.fromEntries(form));
    return facts(['As a message', publish?.explanation], ['As a subscription', subscribe.explanation]);
  };
  return h('section', h('h2', 'Try a topic'), panel('Try', run,
    field('Topic or filter', input('topic', { required: true })),
    field('Client ID', input('clientId')),
    field('User name', input('username'))));
}
