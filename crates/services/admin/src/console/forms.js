// Forms, in the page and in dialogs.

import { h, render } from './dom.js';
import { Unconfirmed, impactWarning } from './impact.js';
import { announce, button, problem } from './ui.js';

/** @typedef {import('./impact.js').Selector} Selector */

/**
 * A form in the page. `run` receives its `FormData`, and returns what to show below the form. Without
 * `submit`, the form has no button.
 */
export function panel(submit, run, ...content) {
  const result = h('div', { role: 'status' });
  return h('form.panel', {
    async onsubmit(event) {
      event.preventDefault();
      try {
        render(result, await run(new FormData(event.currentTarget)));
      } catch (error) {
        render(result, problem(error));
      }
    },
  }, content, submit && h('button.primary', submit), result);
}

/** Shows `content` in a dialog until the user closes it. */
export function show(title, ...content) {
  const dialog = h('dialog', { 'aria-label': title }, h('h2', title), content);
  dialog.append(h('footer', button('Close', () => dialog.close())));
  open(dialog);
}

/**
 * Shows a form in a dialog. `run` receives its `FormData`, and returns what to announce. If it throws, the dialog
 * stays open and shows the reason. `danger` makes the button red, for actions that cannot be undone.
 *
 * `affected` selects the clients that the form's values would disconnect. The user sees their number before `run` is
 * called. If only `run` can find them, it passes them to its second argument.
 * @param {{ title: string, content: unknown, submit: string, danger?: boolean,
 *   affected?: (form: FormData) => Selector | null,
 *   run: (form: FormData, confirm: (selector: Selector) => Promise<void>) => unknown }} options
 */
export function ask({ title, content, submit, danger, affected, run }) {
  const impact = impactWarning();
  const alert = h('div', { role: 'alert' });
  const confirm = h(danger ? 'button.danger' : 'button.primary', submit);
  const form = h('form', {
    async onsubmit(event) {
      event.preventDefault();
      confirm.disabled = true;
      render(alert);
      try {
        const values = new FormData(form);
        await impact.confirm(affected?.(values));
        // The user has cancelled while the clients were counted.
        if (!dialog.open) return;
        const done = await run(values, impact.confirm);
        dialog.close();
        if (done) announce(done);
      } catch (error) {
        if (!(error instanceof Unconfirmed)) render(alert, problem(error));
        // In a long form, the warning or the error may be out of view.
        form.lastChild.scrollIntoView({ block: 'nearest' });
      }
      confirm.disabled = false;
    },
  }, h('h2', title), content, impact.element, alert,
  h('footer', button('Cancel', () => dialog.close()), confirm));
  const dialog = h('dialog', { 'aria-label': title }, form);
  open(dialog);
  impact.show(affected?.(new FormData(form))).catch((error) => render(alert, problem(error)));
}

function open(dialog) {
  document.body.append(dialog);
  dialog.addEventListener('close', () => dialog.remove());
  dialog.showModal();
}
