// Imports credentials from a CSV file, like `sluice ctl credentials import`. The file is sent in parts,
// because the broker needs some time for each password.

import { request } from '../api.js';
import { h, render } from '../dom.js';
import { number } from '../format.js';
import { ask, show } from '../forms.js';
import { field, input, notice, prose } from '../ui.js';

/** On a slow or busy machine, 100 passwords would take longer than the request timeout. */
const PART_LINES = 20;
/** Characters per part. This is below the broker's limit in bytes, because a character can take several. */
const PART_LENGTH = 20_000;
/** The longest line that fits into a request, after JSON escaping. */
const LINE_BYTES = 63 * 1024;
/** Limits the list of errors, because every line has one if the columns are wrong. */
const SHOWN_ERRORS = 100;

export function importCredentials(onDone) {
  const progress = h('p', { role: 'status' });
  ask({
    title: 'Import credentials',
    content: [
      field('CSV file', input('file', { type: 'file', accept: '.csv,text/csv', required: true })),
      h('p', prose('The first line names the columns, for example `username,password`. Other columns are `name`, '
        + '`tenant`, `client_id`, `client_type`, `password_hash`, '
        + '`pub_auth_rule_patterns` and `sub_auth_rule_patterns`.')),
      h('p', 'Credentials with existing names are updated. A large file takes a few minutes: keep this dialog open.'),
      h('label.check', h('input', { type: 'checkbox', name: 'strict' }),
        'Strict: deny all topics to credentials without rules'),
      h('label.check', h('input', { type: 'checkbox', name: 'anyPassword' }),
        'The file has no passwords: its new clients can connect with any password'),
      progress,
    ],
    submit: 'Import',
    async run(form, confirm) {
      const lines = await readLines(form.get('file'));
      if (!lines.some((line) => line.trim())) throw new Error('The file is empty.');
      const start = { file: split(lines, 1)[0].lines.join('\n'), checkOnly: true };
      const { header } = await request('POST', 'mqtt/client/credentials/bulk_import', {}, start);
      const parts = split(lines.slice(header.line), header.line + 1);
      const options = {
        headerLine: lines[header.line - 1], strict: form.has('strict'), hasPassword: !form.has('anyPassword'),
      };
      const send = ({ firstLine, lines: some }, checkOnly) => {
        const doing = checkOnly ? 'Checking' : 'Importing';
        render(progress, `${doing} line ${number(firstLine)} of ${number(lines.length)}`);
        const body = { file: some.join('\n'), firstLine, checkOnly, ...options };
        return request('POST', 'mqtt/client/credentials/bulk_import', {}, body);
      };
      const checks = [];
      for (const part of parts) checks.push(await send(part, true));
      const checked = checks.flatMap((check) => check.checked);
      const errors = checks.flatMap((check) => check.errorsList).concat(conflicts(checked));
      if (errors.length) {
        const shown = errors.slice(0, SHOWN_ERRORS).join('\n');
        throw new Error(`Nothing was imported. Invalid lines: ${number(errors.length)}\n${shown}`);
      }
      const updates = checks.filter(({ updated }) => updated).flatMap((check) => check.checked);
      const [tenant, ...otherTenants] = new Set(updates.map((line) => line.tenant));
      const credentials = [...new Set(updates.map(({ name }) => name))];
      // The broker counts within one tenant.
      if (!otherTenants.length) await confirm({ credentials, tenant, atMost: true });
      const total = { created: 0, updated: 0, unchanged: 0 };
      let needPrefix = 0;
      for (const part of parts) {
        // The dialog was closed.
        if (!progress.isConnected) break;
        const result = await send(part, false);
        if (result.errors) {
          throw new Error(`The lines before ${part.firstLine} were imported.\n${result.errorsList.join('\n')}`);
        }
        for (const name of Object.keys(total)) total[name] += result[name];
        needPrefix += result.needNamedTenant ?? 0;
      }
      onDone();
      const summary = Object.entries(total).map(([name, count]) => `${number(count)} ${name}`).join(', ');
      const ignored = (checks[0]?.ignoredColumns ?? []).map((name) => `The column “${name}” is ignored.`);
      const titles = header.titleLines.map((line) => `Line ${line} is ignored: it is above the names of the columns.`);
      const notes = [...titles, ...ignored, ...openAccess(checked)];
      if (needPrefix) notes.push(`${number(needPrefix)} of these credentials need a login as TENANT:USER.`);
      if (!notes.length) return summary;
      return show('Imported credentials', h('p', summary), notes.map((note) => notice('warning', note)));
    },
  });
}

/** @typedef {{line: number, name: string, tenant?: string, credentialsId: string, openAccess: string[]}} CheckedLine */

/**
 * Reads UTF-8, or UTF-16 with a byte order mark. Guessing another encoding could change names and passwords.
 * @param {File} file
 * @returns {Promise<string[]>}
 */
async function readLines(file) {
  const bytes = new Uint8Array(await file.arrayBuffer());
  const encoding = { 0xfffe: 'utf-16le', 0xfeff: 'utf-16be' }[bytes[0] * 256 + bytes[1]] ?? 'utf-8';
  const lines = new TextDecoder(encoding).decode(bytes).replace(/\r\n?/g, '\n').replace(/\n$/, '').split('\n');
  const encoder = new TextEncoder();
  lines.forEach((line, index) => {
    if (/[\ufffd\0]/.test(line)) throw new Error(`Line ${index + 1} is not valid UTF-8. Save the file as “CSV UTF-8”.`);
    if (encoder.encode(JSON.stringify(line)).length > LINE_BYTES) {
      throw new Error(`Line ${index + 1} is longer than ${number(LINE_BYTES)} bytes.`);
    }
  });
  return lines;
}

/**
 * Finds the conflicts between lines of different parts, which the broker cannot see.
 * @param {CheckedLine[]} checked
 * @returns {string[]}
 */
function conflicts(checked) {
  const firstLines = (key) => new Map(checked.toReversed().map((one) => [key(one), one.line]));
  const nameOf = ({ tenant = '', name }) => `${tenant}/${name}`;
  const [names, clients] = [firstLines(nameOf), firstLines((one) => one.credentialsId)];
  const openByLine = new Map(checked.map((one) => [one.line, one.openAccess]));
  return checked.flatMap(({ line, name, tenant, credentialsId, openAccess: open }) => {
    const [byName, byClient] = [names.get(nameOf({ tenant, name })), clients.get(credentialsId)];
    if (byName < byClient) return [`Line ${line}: line ${byName} has the same name`];
    if (byClient < byName) return [`Line ${line}: line ${byClient} is for the same client`];
    const isWider = open.some((access) => !openByLine.get(byClient)?.includes(access));
    return isWider ? [`Line ${line}: this removes a restriction of line ${byClient}`] : [];
  });
}

/**
 * Returns one sentence for each kind of open access.
 * @param {CheckedLine[]} checked
 * @returns {string[]}
 */
function openAccess(checked) {
  return [...new Set(checked.flatMap((one) => one.openAccess))].map((access) => {
    const [first, ...others] = checked.filter((one) => one.openAccess.includes(access));
    return `Clients of line ${first.line}${others.length ? ` and ${number(others.length)} more` : ''} can ${access}.`;
  });
}

/** Splits the lines after the header into parts that fit into a request. */
function split(lines, firstLine) {
  const parts = [];
  let length = 0;
  lines.forEach((line, index) => {
    length += line.length;
    if (!parts.length || parts.at(-1).lines.length === PART_LINES || length > PART_LENGTH) {
      parts.push({ firstLine: firstLine + index, lines: [] });
      length = line.length;
    }
    parts.at(-1).lines.push(line);
  });
  return parts;
}
