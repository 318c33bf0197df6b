// The REST API, and the session of the administrator.

import { endShare, newShare, sharedTokens, shareTokens } from './shared-login.js';

const SESSION_KEY = 'sluice-session';
const LONGEST_TIMER_MS = 2 ** 31 - 1;
const TIMEOUT_MS = 20_000;

let session = JSON.parse(sessionStorage.getItem(SESSION_KEY));
let timer;
let renewal;

/** The current session, or null. When it begins or ends, `window` receives a `session` event. */
export function currentSession() {
  return session;
}

/** Whether the account may change something. Others do not see the buttons. */
export const canChange = () => session?.role === 'ADMINISTRATOR';

/** Whether the account may read the payloads of past messages. */
export const canReadHistory = () => canChange() || Boolean(session?.readHistory);

/**
 * The tenant to which the account is confined. Null for the operator.
 * @returns {string | null}
 */
export const ownTenant = () => session?.tenant ?? null;

function storeSession(next) {
  session = next;
  if (session) sessionStorage.setItem(SESSION_KEY, JSON.stringify(session));
  else sessionStorage.removeItem(SESSION_KEY);
  scheduleLogout();
}

/** `detail`: what the login page should say. */
function setSession(next, detail) {
  storeSession(next);
  window.dispatchEvent(new CustomEvent('session', { detail }));
}

const withSharedTokens = (login) => ({ ...login, ...sharedTokens(login.share) });

function scheduleLogout() {
  clearTimeout(timer);
  if (!session) return;
  const left = withSharedTokens(session).endsAt - Date.now();
  if (left <= 0) setSession(null);
  else timer = setTimeout(scheduleLogout, Math.min(left, LONGEST_TIMER_MS));
}

/** The clocks of the browser and the broker can differ, so only the lifetime of a token is of use. */
function lifetime(token) {
  const { exp, iat } = JSON.parse(atob(token.split('.')[1].replaceAll('-', '+').replaceAll('_', '/')));
  return (exp - iat) * 1000;
}

function withTimes({ token, refreshToken }) {
  const lifetimes = [token, refreshToken ?? token].map(lifetime);
  const now = Date.now();
  return { token, refreshToken, renewAt: now + Math.min(...lifetimes) / 2, endsAt: now + Math.max(...lifetimes) };
}

const needsRenewal = (login) => login?.refreshToken && Date.now() > login.renewAt;

async function renewed(own) {
  const login = withSharedTokens(own);
  if (!needsRenewal(login)) return login;
  const response = await exchange(null, 'POST', 'auth/token', {}, withBody({ refreshToken: login.refreshToken }));
  shareTokens(login.share, login.refreshToken, withTimes(await response.json()));
  return withSharedTokens(login);
}

async function renewSession() {
  const old = session;
  try {
    const next = await renewed(old);
    if (session === old) storeSession(next);
  } catch (error) {
    // The access token may still be valid. If it is not, the next request ends the session.
    if (error.status !== 401) throw error;
  } finally {
    renewal = null;
  }
}

/**
 * Starts a session, and returns null. The generated password starts none: the result is then a function that replaces
 * the password, and starts the session.
 * @param {string} username
 * @param {string} password
 * @returns {Promise<((newPassword: string) => Promise<void>) | null>}
 */
export async function login(username, password) {
  const tokens = await request('POST', 'auth/login', {}, { username, password, rotateRefreshToken: true });
  if (!tokens.hasGeneratedPassword) {
    await startSession(tokens);
    return null;
  }
  return async (newPassword) => {
    const body = withBody({ currentPassword: password, newPassword });
    await startSession(await (await exchange(tokens, 'POST', 'auth/changePassword', {}, body)).json());
  };
}

export async function startSession(tokens) {
  const times = { ...withTimes(tokens), share: newShare() };
  session = times;
  const { username, role, readHistory, hasPassword, tenant } = await get('auth/user');
  // The MQTT port is only needed for the example commands, so the login succeeds even if this request fails.
  const settings = tenant ? null : await get('settings').catch(() => null);
  const mqttPort = settings?.data.find(({ key }) => key === 'listener.tcp.bind_port').value ?? '1883';
  setSession({ ...times, username, role, readHistory, hasPassword, tenant, mqttPort });
}

/** Ends the session at once, and then revokes its tokens. */
export async function logout() {
  const ended = session;
  setSession(null);
  try {
    await exchange(await renewed(ended), 'POST', 'auth/logout', {}, { keepalive: true });
  } catch (error) {
    if (error.status === 401 || session) return;
    setSession(null, 'You are logged out in this browser, but the broker could not revoke the login.');
  } finally {
    endShare(ended.share);
  }
}

export class ApiError extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

async function exchange(login, method, path, query, options) {
  const present = Object.entries(query).filter(([, value]) => value || value === 0);
  const headers = { ...options.headers, 'X-Api-Dialect': 'sluice' };
  if (login) headers.Authorization = `Bearer ${login.token}`;
  let response;
  try {
    const url = `api/${path}${present.length ? `?${new URLSearchParams(present)}` : ''}`;
    response = await fetch(url, { ...options, method, headers });
  } catch (error) {
    if (options.signal?.aborted && error.name === 'AbortError') throw error;
    throw new ApiError(0, 'The broker is not responding');
  }
  if (response.ok) return response;
  const problem = await response.json().catch(() => null);
  throw new ApiError(response.status, problem?.message ?? `The broker responded with status ${response.status}`);
}

async function send(method, path, query, options) {
  if (needsRenewal(session)) await (renewal ??= renewSession());
  const used = session;
  try {
    return await exchange(used, method, path, query, options);
  } catch (error) {
    // 401 ends the session, except when changing the password: there, it means that the current password is wrong.
    if (error.status === 401 && used && used === session && path !== 'auth/changePassword') setSession(null);
    throw error;
  }
}

const withBody = (body, timeoutMs = TIMEOUT_MS) => ({
  signal: AbortSignal.timeout(timeoutMs),
  headers: body && { 'Content-Type': 'application/json' },
  body: body && JSON.stringify(body),
});

/**
 * Returns the JSON of the response, or null if it has no content.
 * @param {string} method
 * @param {string} path
 * @param {object} [query]
 * @param {object} [body]
 * @param {number} [timeoutMs]
 */
export async function request(method, path, query = {}, body = undefined, timeoutMs = TIMEOUT_MS) {
  const response = await send(method, path, query, withBody(body, timeoutMs));
  const text = await response.text();
  return text ? JSON.parse(text) : null;
}

export const get = (path, query) => request('GET', path, query);

/** Like `get`, but returns null if there is no such object. */
export async function find(path, query) {
  try {
    return await get(path, query);
  } catch (error) {
    if (error.status === 404) return null;
    throw error;
  }
}

/** Calls `receive(type, data)` for each server-sent event, until `signal` is aborted. */
export async function stream(path, query, signal, receive) {
  const response = await send('GET', path, query, { signal });
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    const events = (rest + value).split('\n\n');
    rest = events.pop();
    for (const event of events) {
      // Split by hand: a regular expression would also end a line at U+2028, which a topic can contain.
      const lines = event.split('\n');
      const field = (name) => lines.find((line) => line.startsWith(`${name}:`))?.slice(name.length + 1).trim();
      if (field('data')) receive(field('event'), JSON.parse(field('data')));
    }
  }
}

scheduleLogout();
