// The REST API, and the session of the administrator.

const SESSION_KEY = 'sluice-session';
const LONGEST_TIMER_MS = 2 ** 31 - 1;

let session = JSON.parse(sessionStorage.getItem(SESSION_KEY));
let timer;

/** The current session, or null. It ends with its token; `window` then receives a `session` event. */
export function currentSession() {
  return session;
}

/** Whether the account may change something. Others do not see the buttons. */
export const canChange = () => session?.role === 'ADMINISTRATOR';

function setSession(next) {
  session = next;
  if (session) sessionStorage.setItem(SESSION_KEY, JSON.stringify(session));
  else sessionStorage.removeItem(SESSION_KEY);
  scheduleLogout();
  window.dispatchEvent(new Event('session'));
}

function scheduleLogout() {
  clearTimeout(timer);
  if (!session) return;
  const left = session.endsAt - Date.now();
  if (left <= 0) logout();
  else timer = setTimeout(scheduleLogout, Math.min(left, LONGEST_TIMER_MS));
}

export async function login(username, password) {
  const { token } = await request('POST', 'auth/login', {}, { username, password });
  await startSession(token);
}

export async function startSession(token) {
  const claims = JSON.parse(atob(token.split('.')[1].replaceAll('-', '+').replaceAll('_', '/')));
  // The clocks of the browser and the broker can differ.
  const endsAt = Date.now() + (claims.exp - claims.iat) * 1000;
  session = { token };
  const { username, role } = await get('auth/user');
  // The MQTT port is only needed for the example commands, so the login succeeds even if this request fails.
  const settings = await get('settings').catch(() => null);
  const mqttPort = settings?.data.find(({ key }) => key === 'listener.tcp.bind_port').value ?? '1883';
  setSession({ token, endsAt, username, role, mqttPort });
}

export const logout = () => setSession(null);

export class ApiError extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

async function send(method, path, query, options) {
  const present = Object.entries(query).filter(([, value]) => value || value === 0);
  const headers = { ...options.headers };
  if (session) headers.Authorization = `Bearer ${session.token}`;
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
  // 401 ends the session, except when changing the password: there, it means that the current password is wrong.
  if (response.status === 401 && session && path !== 'auth/changePassword') logout();
  throw new ApiError(response.status, problem?.message ?? `The broker responded with status ${response.status}`);
}

/** Returns the JSON of the response, or null if it has no content. */
export async function request(method, path, query = {}, body = undefined) {
  const response = await send(method, path, query, {
    signal: AbortSignal.timeout(20_000),
    headers: body && { 'Content-Type': 'application/json' },
    body: body && JSON.stringify(body),
  });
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
