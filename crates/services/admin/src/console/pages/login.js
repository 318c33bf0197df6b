import { get, login } from '../api.js';
import { h, render } from '../dom.js';
import { beginSingleSignOn, finishSingleSignOn, isReturning } from '../single-sign-on.js';
import { button, command, field, input, notice, problem } from '../ui.js';

/** `reason`: why the user has to log in again. */
export function loginPage(reason) {
  const alert = h('div', { role: 'alert' }, reason && notice('info', reason));
  const submit = h('button.primary', 'Log in');
  const username = input('username', { autocomplete: 'username', required: true, autofocus: true });
  const password = input('password', { type: 'password', autocomplete: 'current-password', required: true });
  const showError = (error) => render(alert, problem(error));
  const form = h('form', {
    async onsubmit(event) {
      event.preventDefault();
      submit.disabled = true;
      try {
        await login(username.value, password.value);
      } catch (error) {
        showError(error);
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
    h('p', 'If you have lost it, set a new one: start Sluice with ', h('code', 'SECURITY_ADMIN_PASSWORD'), '.')));
  // If this request fails, a login fails too, and shows the reason.
  get('auth/oidc').then(({ enabled }) => {
    if (enabled) submit.after(button('Use single sign-on', () => beginSingleSignOn().catch(showError)));
  }, () => {});
  if (isReturning()) {
    render(alert, notice('info', 'Logging in…'));
    finishSingleSignOn().then((code) => code && form.replaceChildren(...terminalCode(code)), showError);
  }
  return h('main.login', form);
}

const terminalCode = (code) => [
  h('h1', 'Return to your terminal'),
  h('p', 'Paste this code where ', h('code', 'sluice ctl login'), ' asks for it.'),
  command(code),
  notice('warning', 'Do not give the code to anyone. If you did not start this login, close this page.'),
];
