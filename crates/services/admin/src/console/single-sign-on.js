// Login by OpenID Connect. The identity provider sends the user back to the console with a code in the address.

import { request, startSession } from './api.js';

const ATTEMPT_KEY = 'sluice-login-attempt';
/** Marks the state of a login that `sluice ctl login --sso` has begun. */
const TERMINAL_PREFIX = 'ctl~';

/** Leaves the console for the login page of the identity provider. */
export async function beginSingleSignOn() {
  const { url, attempt } = await request('POST', 'auth/oidc/begin', {}, {});
  sessionStorage.setItem(ATTEMPT_KEY, JSON.stringify({ attempt, page: location.hash }));
  location.assign(url);
}

/** Whether the identity provider has just sent the user back. */
export const isReturning = () => new URLSearchParams(location.search).has('state');

/**
 * Starts the session, on the page that the user had asked for.
 * @returns {Promise<string | undefined>} the code to paste, if the login is for a terminal
 */
export async function finishSingleSignOn() {
  const { state, code, error } = Object.fromEntries(new URLSearchParams(location.search));
  const { attempt, page = '' } = JSON.parse(sessionStorage.getItem(ATTEMPT_KEY) ?? '{}');
  sessionStorage.removeItem(ATTEMPT_KEY);
  history.replaceState(null, '', location.pathname + page);
  // Anyone can write a link to this page, so it shows no free text from its address.
  if (!code) throw new Error(`The identity provider refused the login (${error?.match(/^\w{1,40}$/) ?? 'no reason'})`);
  const pasted = `${state}.${code}`;
  if (state.startsWith(TERMINAL_PREFIX) && /^[\w.~+/=%!*-]+$/.test(pasted)) return pasted;
  if (!attempt) throw new Error('This login began in another tab or at another address. Try again');
  await startSession(await request('POST', 'auth/oidc/finish', {}, { attempt, state, code }));
  return undefined;
}
