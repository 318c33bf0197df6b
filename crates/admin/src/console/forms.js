// Forms, in the page and in dialogs.

import { h, render } from './dom.js';
import { announce, button, problem } from './ui.js';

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
 */
export function ask({ title, content, submit, danger, run }) {
  const alert = h('div', { role: 'alert' });
  const confirm = h(danger ? 'button.danger' : 'button.primary', submit);
  const form = h('form', {
    async onsubmit(event) {
      event.preventDefault();
      confirm.disabled = true;
      render(alert);
      try {
        const done = await run(new FormData(form));
        dialog.close();
        if (done) announce(done);
      } catch (error) {
        render(alert, problem(error));
      }
      confirm.disabled = false;
    },
  }, h('h2', title), content, alert,
  h('footer', button('Cancel', () => dialog.close()), confirm));
  const dialog = h('dialog', { 'aria-label': title }, form);
  open(dialog);
}

function open(dialog) {
  document.body.append(dialog);
  dialog.addEventListener('close', () => dialog.remove());
  dialog.showModal();
}
