// Downloads a backup.

import { currentSession, request } from '../api.js';
import { h, render } from '../dom.js';
import { panel } from '../forms.js';
import { command, field, input, notice, select } from '../ui.js';

const SECRET = { type: 'password', required: true, autocomplete: 'new-password' };
const LABELS = { passphrase: 'With a passphrase', recipients: 'For public keys', none: 'None' };

/**
 * The inputs for each kind of encryption, and the option with which commands read the file.
 * @type {Record<string, { inputs: () => unknown, option: string }>}
 */
const KINDS = {
  passphrase: {
    inputs: () => [
      field('Passphrase', input('passphrase', SECRET), 'Without it, nobody can restore the backup.'),
      field('Repeat the passphrase', input('repeated', SECRET)),
    ],
    option: ' --passphrase-file FILE',
  },
  recipients: {
    inputs: () => field('Public keys',
      h('textarea', { name: 'recipients', rows: 3, required: true, spellcheck: 'false', placeholder: 'age1…' }),
      'One on each line, from age-keygen. Each of their private keys can restore the backup.'),
    option: ' --identity FILE',
  },
  none: {
    inputs: () => notice('warning', 'Anyone who gets the file can read its messages and secrets.'),
    option: '',
  },
};

export function backup() {
  const inputs = h('div.fields', KINDS.passphrase.inputs());
  /** @param {{ target: HTMLSelectElement }} event */
  const onchange = ({ target }) => render(inputs, KINDS[target.value].inputs());
  return [
    h('p.muted', 'A backup contains sessions with their messages, retained messages, credentials, integrations and '
      + 'accounts, but not the configuration file or certificates. Clients stay connected.'),
    panel('Download backup', start, field('Encryption', select('kind', LABELS, 'passphrase', { onchange })), inputs),
  ];
}

/** @param {FormData} form */
async function start(form) {
  const { kind, repeated, ...keys } = Object.fromEntries(form);
  if (repeated !== keys.passphrase) throw new Error('The passphrases differ');
  // This also renews the token if that is due.
  await request('POST', 'backup/check', {}, keys);
  const name = `sluice-${new Date().toISOString().replace(/:|\.\d+/g, '')}`;
  download({ ...keys, name, token: currentSession().token });
  const file = `${name}.backup${kind === 'none' ? '' : '.age'}`;
  return h('div.fields',
    notice('info', 'Your browser shows the progress of the download. Check the file before you rely on it:'),
    command(`sluice backup --verify ${file}${KINDS[String(kind)].option}`));
}

/**
 * The browser writes the response to a form directly to disk. With `fetch`, it would have to fit into memory.
 * @param {Record<string, unknown>} fields
 */
function download(fields) {
  const form = h('form', { method: 'post', action: 'api/backup', hidden: true },
    Object.entries(fields).map(([name, value]) => input(name, { type: 'hidden', value })));
  document.body.append(form);
  form.submit();
  form.remove();
}
