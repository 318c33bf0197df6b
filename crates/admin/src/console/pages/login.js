import { login } from '../api.js';
import { h, render } from '../dom.js';
import { field, input, notice, problem } from '../ui.js';

/** `reason`: why the user has to log in again. */
export function loginPage(reason) {
  const alert = h('div', { role: 'alert' }, reason && notice('info', reason));
  const submit = h('button.primary', 'Log in');
  const username = input('username', { autocomplete: 'username', required: true, autofocus: true });
  const password = input('password', { type: 'password', autocomplete: 'current-password', required: true });
  return h('main.login', h('form', {
    async onsubmit(event) {
      event.preventDefault();
      submit.disabled = true;
      try {
        await login(username.value, password.value);
      } catch (error) {
        render(alert, problem(error));
        password.select();
      }
      submit.disabled = false;
    },
  },
  h('img', { src: 'logo.svg', alt: '', width: 40, height: 40 }),
  h('h1', 'Log in to Sluice'),
  alert,
  field('User name', username),
  field('Password', password),
  submit,
  h('details', h('summary', 'Where do I find the password?'),
    h('p', 'At its first start, Sluice creates the account ', h('code', 'admin'),
      ' and prints its password on standard output.'),
    h('p', 'If you have lost it, set a new one: start Sluice with ', h('code', 'SECURITY_ADMIN_PASSWORD'), '.'))));
}
