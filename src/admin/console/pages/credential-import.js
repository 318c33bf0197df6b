// Imports credentials from a CSV file, like `sluice ctl credentials import`. The file is sent in parts,
// because the broker needs some time for each password.

import { request } from '../api.js';
import { h, render } from '../dom.js';
import { number } from '../format.js';
import { ask } from '../forms.js';
import { field, input, prose } from '../ui.js';

/** On a slow or busy machine, 100 passwords would take longer than the request timeout. */
const PART_LINES = 20;
/** Characters per part. This is below the broker's limit in bytes, because a character can take several. */
const PART_LENGTH = 20_000;
/** Limits the list of errors, because every line has one if the columns are wrong. */
const SHOWN_ERRORS = 100;

export function importCredentials(onDone) {
  const progress = h('p', { role: 'status' });
  ask({
    title: 'Import credentials',
    content: [
      field('CSV file', input('file', { type: 'file', accept: '.csv,text/csv', required: true })),
      h('p', prose('The first line names the columns, for example `username,password`. Other columns are `name`, '
        + '`client_id`, `client_type`, `password_hash`, `pub_auth_rule_patterns` and `sub_auth_rule_patterns`.')),
      h('p', 'Credentials with existing names are updated. A large file takes a few minutes: keep this dialog open.'),
      progress,
    ],
    submit: 'Import',
    async run(form) {
      const text = await form.get('file').text();
      const [header, ...lines] = text.replace(/\r\n?/g, '\n').replace(/\n$/, '').split('\n');
      const parts = split(lines);
      const send = ({ firstLine, lines: some }, checkOnly) => {
        const doing = checkOnly ? 'Checking' : 'Importing';
        render(progress, `${doing} line ${number(firstLine)} of ${number(lines.length + 1)}`);
        const body = { file: some.join('\n'), mapping: mapping(header), firstLine, checkOnly };
        return request('POST', 'mqtt/client/credentials/bulk_import', {}, body);
      };
      const errors = [];
      for (const part of parts) errors.push(...(await send(part, true)).errorsList);
      if (errors.length) {
        const shown = errors.slice(0, SHOWN_ERRORS).join('\n');
        throw new Error(`Nothing was imported. Invalid lines: ${number(errors.length)}\n${shown}`);
      }
      const total = { created: 0, updated: 0, unchanged: 0 };
      for (const part of parts) {
        // The dialog was closed.
        if (!progress.isConnected) break;
        const result = await send(part, false);
        if (result.errors) {
          throw new Error(`The lines before ${part.firstLine} were imported.\n${result.errorsList.join('\n')}`);
        }
        for (const name of Object.keys(total)) total[name] += result[name];
      }
      onDone();
      return `${number(total.created)} created, ${number(total.updated)} updated, ${number(total.unchanged)} unchanged`;
    },
  });
}

/** Describes the columns as TBMQ does. */
function mapping(header) {
  const delimiter = [';', '\t', '|'].find((character) => header.includes(character)) ?? ',';
  const columns = header.split(delimiter).map((name) => ({ type: name.replaceAll('"', '').trim().toUpperCase() }));
  return { columns, delimiter, authRulesDelimiter: ';', header: false };
}

/** Splits the lines after the header into parts that fit into a request. */
function split(lines) {
  const parts = [];
  let length = 0;
  lines.forEach((line, index) => {
    length += line.length;
    if (!parts.length || parts.at(-1).lines.length === PART_LINES || length > PART_LENGTH) {
      parts.push({ firstLine: index + 2, lines: [] });
      length = line.length;
    }
    parts.at(-1).lines.push(line);
  });
  return parts;
}
