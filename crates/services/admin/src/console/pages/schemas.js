// Protobuf schemas, and the topics whose payloads they describe.

import { get, request } from '../api.js';
import { h } from '../dom.js';
import { ask, show } from '../forms.js';
import { live } from '../live.js';
import { grid } from '../table.js';
import { action, button, field, input, link } from '../ui.js';

/**
 * @typedef {{ name: string, fileNames: string[], messageTypes: string[] }} Schema
 * @typedef {{ topicFilter: string, schema: string, messageType: string }} Binding
 */

/** @param {File} file */
async function read(file) {
  const bytes = new Uint8Array(await file.arrayBuffer());
  const encoding = { 0xfffe: 'utf-16le', 0xfeff: 'utf-16be' }[bytes[0] * 256 + bytes[1]] ?? 'utf-8';
  return [file.name, new TextDecoder(encoding).decode(bytes)];
}

/**
 * @param {() => void} onDone
 * @param {string} [replaced]
 */
const upload = (onDone, replaced) => ask({
  title: replaced ? `Replace the files of ${replaced}` : 'Upload a schema',
  content: [
    !replaced && field('Name', input('name', { required: true, maxlength: 64, placeholder: 'plant' })),
    field('Files', input('files', { type: 'file', accept: '.proto', multiple: true, required: true }),
      'Choose the .proto files together with those that they import. Google’s well-known types are built in.'),
  ],
  submit: 'Upload',
  async run(form) {
    const name = replaced ?? String(form.get('name')).trim();
    if (!replaced && (await get('schemas')).schemas.some((/** @type {Schema} */ other) => other.name === name)) {
      throw new Error('Another schema has this name.');
    }
    const files = await Promise.all(/** @type {File[]} */ (form.getAll('files')).map(read));
    const twin = files.map(([file]) => file).find((file, index, all) => all.indexOf(file) < index);
    if (twin) throw new Error(`Several files are named ${twin}, and the browser hides their folders. Use sluice ctl schemas upload.`);
    await request('POST', 'schemas', {}, { name, files: Object.fromEntries(files) });
    onDone();
    return `Saved ${name}`;
  },
});

/**
 * @param {Schema} schema
 * @param {() => void} onDone
 */
const bind = ({ name, messageTypes }, onDone) => ask({
  title: `Bind a type of ${name}`,
  content: [
    field('Message type', h('select', { name: 'messageType' }, messageTypes.map((type) => h('option', type)))),
    field('Topic filter', input('topicFilter', { required: true, placeholder: 'plant/+/reading' }),
      'If several filters match a topic, the most specific one applies.'),
  ],
  submit: 'Bind',
  async run(form) {
    await request('POST', 'schema-bindings', {}, { schema: name, ...Object.fromEntries(form) });
    onDone();
    return 'Saved the binding';
  },
});

/** @param {string} name */
async function view(name) {
  const { files } = await get(`schemas/${name}`);
  show(name, Object.entries(files).map(([file, text]) => h('div.payload', h('h3', file), h('pre', { tabindex: 0 }, text))));
}

export function schemas() {
  const refresh = () => area.refresh();
  /** @type {(what: string, effect: string, path: string, query?: Record<string, string>) => unknown} */
  const deletion = (what, effect, path, query) => action('Delete', () => ask({
    title: `Delete ${what}?`,
    content: [h('p', effect)],
    submit: 'Delete',
    danger: true,
    async run() {
      await request('DELETE', path, query);
      refresh();
      return `Deleted ${what}`;
    },
  }));
  /** @type {{ title: string, class?: string, cell: (schema: Schema) => unknown }[]} */
  const schemaColumns = [
    { title: 'Name', cell: ({ name }) => name },
    { title: 'Types', class: 'wide', cell: ({ messageTypes: all }) => [all.slice(0, 5).join(', '), all.length > 5 && ', …'] },
    {
      title: 'Actions',
      class: 'buttons',
      cell: (schema) => [
        action('Bind', () => bind(schema, refresh)),
        button('Show', () => view(schema.name)),
        action('Replace', () => upload(refresh, schema.name)),
        deletion(`the schema ${schema.name}`, 'It must not have any bindings.', `schemas/${schema.name}`),
      ],
    },
  ];
  /** @type {{ title: string, class?: string, cell: (binding: Binding) => unknown }[]} */
  const bindingColumns = [
    { title: 'Topic filter', cell: ({ topicFilter }) => link(['topics', 'search'], { topicFilter }, topicFilter) },
    { title: 'Schema', class: 'wide', cell: ({ schema }) => schema },
    { title: 'Message type', cell: ({ messageType }) => messageType },
    {
      title: 'Actions',
      class: 'buttons',
      cell: ({ topicFilter }) => deletion(`the binding of ${topicFilter}`,
        'The console and integrations will no longer see the fields of these payloads.', 'schema-bindings', { topicFilter }),
    },
  ];
  /** @param {{ schemas: Schema[], bindings: Binding[] }} all */
  const content = (all) => (all.schemas.length + all.bindings.length === 0 ? h('p.empty', 'There are no schemas.') : [
    grid(schemaColumns, all.schemas, (/** @type {Schema} */ { name }) => name),
    h('section', h('h2', 'Bindings'), all.bindings.length
      ? grid(bindingColumns, all.bindings, (/** @type {Binding} */ { topicFilter }) => topicFilter)
      : h('p.empty', 'Bind a message type to the topics that carry it.')),
  ]);
  /** @type {{ refresh: () => void }} */
  const area = live(10, () => get('schemas'), content);
  return [
    h('div.toolbar',
      h('p', 'A schema makes Protobuf payloads readable here and in integrations. Sparkplug B needs none.'),
      h('div.actions', action('Upload a schema', () => upload(refresh)))),
    area,
  ];
}
