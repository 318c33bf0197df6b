// The webhook to which problems are sent.

import { request } from '../api.js';
import { h } from '../dom.js';
import { ask } from '../forms.js';
import { action, announce, field, input, prose, select } from '../ui.js';

/** @typedef {{ configured: boolean, format: string | null, effectiveFormat: string | null, minSeverity: string | null }} Webhook */

const PATH = 'problems/webhook';
/** @type {Record<string, string>} */
const FORMATS = { auto: 'Detect from the URL', slack: 'Slack', teams: 'Microsoft Teams', discord: 'Discord', 'google-chat': 'Google Chat' };
const SEVERITIES = { warning: 'All problems', critical: 'Only critical problems' };

/**
 * @param {Webhook} webhook
 * @param {() => void} refresh
 */
export function webhookSection(webhook, refresh) {
  const { configured, effectiveFormat, minSeverity } = webhook;
  const which = minSeverity === 'critical' ? 'critical' : 'all';
  return h('section', h('h2', 'Notifications'),
    h('p.muted', effectiveFormat
      ? `Sluice sends ${which} problems to a webhook, in the format of ${FORMATS[effectiveFormat]}. `
      : 'Sluice can send problems to Slack, Microsoft Teams, Discord, Google Chat or your own service.',
    configured && prose('To change it, edit `problems.webhook` and reload.')),
    h('div.actions',
      effectiveFormat && action('Send a test', test),
      !configured && action(effectiveFormat ? 'Change webhook' : 'Set a webhook', () => edit(webhook, refresh)),
      !configured && effectiveFormat && action('Remove webhook', () => remove(refresh))));
}

/**
 * @param {Webhook} webhook
 * @param {() => void} refresh
 */
function edit({ format, minSeverity }, refresh) {
  ask({
    title: 'Webhook for problems',
    content: [
      field('URL', input('url', { type: 'url', maxlength: 2048, required: !format }),
        format ? 'Leave it empty to keep the current URL.' : 'The URL is a secret, so it will not be shown again.'),
      field('Format', select('format', FORMATS, format)),
      field('Send', select('minSeverity', SEVERITIES, minSeverity)),
      h('p.muted', prose('A node that cannot start cannot read this webhook. To hear of that too, set `problems.webhook.url` instead.')),
    ],
    submit: 'Save',
    async run(form) {
      await request('PUT', PATH, {}, { url: form.get('url') || null, format: form.get('format'), minSeverity: form.get('minSeverity') });
      refresh();
      return 'Saved';
    },
  });
}

/** @param {() => void} refresh */
function remove(refresh) {
  ask({
    title: 'Remove the webhook?',
    content: h('p', 'Sluice will send no more notifications, and forget the URL.'),
    submit: 'Remove',
    danger: true,
    async run() {
      await request('DELETE', PATH);
      refresh();
      return 'Removed';
    },
  });
}

async function test() {
  await request('POST', `${PATH}/test`);
  announce('The webhook has accepted a test message');
}
