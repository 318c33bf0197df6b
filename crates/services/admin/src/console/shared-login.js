// Passes renewed tokens between the tabs of one login.
//
// A duplicated or restored tab starts with a copy of the tokens, and would end the login if it sent a refresh token that
// another tab has replaced. Only localStorage reaches a tab that is asleep, but it outlasts the tabs. So the signatures
// in it are masked with random numbers that only those tabs have.

const PREFIX = 'sluice-login-';
const BASE64 = 'ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_';
/** Of HS512, in base64. */
const SIGNATURE_LENGTH = 86;

/**
 * @typedef {{ token: string, refreshToken: string, renewAt: number, endsAt: number }} Tokens
 * @typedef {{ key: string, tokenMask: number[], refreshMask: number[] }} Share
 */

/** @param {number} length */
const randomDigits = (length) => [...crypto.getRandomValues(new Uint8Array(length))].map((byte) => byte % BASE64.length);

/**
 * Applies a mask, or removes it.
 * @param {string} token
 * @param {number[]} mask
 */
const toggle = (token, mask) => token.replace(/[^.]+$/, (signature) =>
  mask.map((digit, index) => BASE64[BASE64.indexOf(signature.charAt(index)) ^ digit]).join(''));

/**
 * @param {Tokens} tokens
 * @param {Share} share
 */
const toggleBoth = (tokens, { tokenMask, refreshMask }) =>
  ({ ...tokens, token: toggle(tokens.token, tokenMask), refreshToken: toggle(tokens.refreshToken, refreshMask) });

/**
 * @param {string} key
 * @returns {Tokens | null}
 */
const read = (key) => JSON.parse(localStorage.getItem(key) ?? 'null');

/**
 * Also removes what expired logins have left.
 * @returns {Share}
 */
export function newShare() {
  for (const key of Object.keys(localStorage)) {
    if (key.startsWith(PREFIX) && (read(key)?.endsAt ?? 0) < Date.now()) localStorage.removeItem(key);
  }
  const key = PREFIX + randomDigits(16).map((digit) => BASE64[digit]).join('');
  return { key, tokenMask: randomDigits(SIGNATURE_LENGTH), refreshMask: randomDigits(SIGNATURE_LENGTH) };
}

/**
 * The result of the last renewal in any tab, or null.
 * @param {Share} share
 */
export function sharedTokens(share) {
  const masked = read(share.key);
  return masked && toggleBoth(masked, share);
}

/**
 * Stores the successors of the refresh token `used`, unless another tab was faster.
 * @param {Share} share
 * @param {string} used
 * @param {Tokens} tokens
 */
export function shareTokens(share, used, tokens) {
  if ((sharedTokens(share)?.refreshToken ?? used) !== used) return;
  localStorage.setItem(share.key, JSON.stringify(toggleBoth(tokens, share)));
}

/** @param {Share} share */
export const endShare = ({ key }) => localStorage.removeItem(key);
