import { get, login } from '../api.js';
import { PASSWORD_ADVICE } from '../advice.js';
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
        const replace = await login(username.value, password.value);
        if (replace) askForPassword(form, username.value, replace);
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

/**
 * @param {HTMLElement} loginForm
 * @param {string} username
 * @param {(newPassword: string) => Promise<void>} replace
 */
function askForPassword(loginForm, username, replace) {
  const alert = h('div', { role: 'alert' });
  const submit = h('button.primary', 'Save and log in');
  const [password, repeated] = ['newPassword', 'repeated']
    .map((name) => input(name, { type: 'password', autocomplete: 'new-password', required: true }));
  loginForm.replaceWith(h('form', {
    async onsubmit(event) {
      event.preventDefault();
      submit.disabled = true;
      try {
        if (password.value !== repeated.value) throw new Error('The two passwords differ');
        await replace(password.value);
      } catch (error) {
        render(alert, problem(error));
      }
      submit.disabled = false;
    },
  },
  h('h1', 'Choose a password'),
  h('p', 'Logs can contain the generated password. It stops working when you save a new one.'),
  alert,
  // Password managers need this to know the account.
  input('username', { value: username, autocomplete: 'username', hidden: true }),
  field('New password', password, PASSWORD_ADVICE),
  field('Repeat the password', repeated),
  submit));
  password.focus();
}

const terminalCode = (code) => [
  h('h1', 'Return to your terminal'),
  h('p', 'Paste this code where ', h('code', 'sluice ctl login'), ' asks for it.'),
  command(code),
  notice('warning', 'Do not give the code to anyone. If you did not start this login, close this page.'),
];
