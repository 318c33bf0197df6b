// While the history is off, the topic tree shows the messages that the browser sees live.

import { stream } from './api.js';
import { naturalOrder } from './format.js';

/**
 * @typedef {import('./past.js').Branch} Branch
 * @typedef {import('./past.js').Level} Level
 * @typedef {{ time: number, topic: string, clientId: string, payload: string, payloadSize: number,
 *   decoded?: import('./payload.js').Decoded }} Seen
 */

/** The topic that has been quiet for longest is forgotten first. */
const MAX_TOPICS = 5000;
/** 300 bytes in base64. */
const PREVIEW_CHARS = 400;
const RATE_WINDOW_MS = 60_000;

export class SeenTopics {
  /** @type {Map<string, Seen & { arrivals: number[] }>} */
  #topics = new Map();
  #since = Date.now();
  #isListening = false;
  /** Whether messages were left out. Rates are then unknown. */
  isSample = false;

  /**
   * Opens the stream unless it is open.
   * @param {AbortSignal} signal
   */
  async listen(signal) {
    if (this.#isListening) return;
    this.#isListening = true;
    try {
      await stream('live/messages', {}, signal, this.#receive.bind(this));
    } catch {
      // The next refresh of the tree reports a lasting failure, or listens again.
    }
    this.#isListening = false;
  }

  /**
   * @param {string} type
   * @param {Seen} message
   */
  #receive(type, { time, topic, clientId, payload, payloadSize, decoded }) {
    if (type === 'skipped') {
      this.isSample = true;
      return;
    }
    const arrivals = [...this.#recent(topic), Date.now()];
    this.#topics.delete(topic);
    const start = { payload: payload.slice(0, PREVIEW_CHARS), decoded: decoded && { ...decoded, json: undefined } };
    this.#topics.set(topic, { time, topic, clientId, ...start, payloadSize, arrivals });
    const [oldest] = this.#topics.keys();
    if (this.#topics.size > MAX_TOPICS) this.#topics.delete(oldest);
  }

  /** @param {string} topic */
  #recent(topic) {
    return this.#topics.get(topic)?.arrivals.filter((at) => Date.now() - at < RATE_WINDOW_MS) ?? [];
  }

  /**
   * Adds the topics below `prefix` to a page of retained topics.
   * @param {Level} level
   * @param {{ prefix: string, start: string, limit: number, textSearch?: string }} page
   * @returns {Level}
   */
  addTo(level, { prefix, start, limit, textSearch = '' }) {
    /** @type {Map<string, Seen[]>} */
    const byName = new Map();
    for (const [topic, seen] of this.#topics) {
      if (!topic.startsWith(prefix) || !topic.toLowerCase().includes(textSearch.toLowerCase())) continue;
      const rest = topic.slice(prefix.length);
      const name = textSearch ? rest : rest.split('/')[0];
      if (naturalOrder(name, start) < 0) continue;
      if (!byName.has(name)) byName.set(name, []);
      byName.get(name)?.push(seen);
    }
    const retained = new Map(level.data.map((branch) => [branch.name, branch]));
    const names = [...new Set([...retained.keys(), ...byName.keys(), ...level.next ? [level.next] : []])].sort(naturalOrder);
    const data = names.slice(0, limit).map((name) =>
      this.#branch(name, prefix + name, byName.get(name) ?? [], retained.get(name)));
    return { ...level, data, next: names[limit] ?? null };
  }

  /**
   * @param {string} name
   * @param {string} topic
   * @param {Seen[]} seen
   * @param {Branch | undefined} stored
   * @returns {Branch}
   */
  #branch(name, topic, seen, stored) {
    const last = this.#topics.get(topic) ?? null;
    const publishers = [...new Set([...seen.map(({ clientId }) => clientId), ...stored?.recentPublishers ?? []])];
    const messages = seen.reduce((sum, one) => sum + this.#recent(one.topic).length, 0);
    return {
      name,
      topic,
      topicsBelow: Math.max(stored?.topicsBelow ?? 0, seen.length - (last ? 1 : 0)),
      mayHaveMore: this.isSample || Boolean(stored?.topicsBelow && seen.length),
      messagesPerSecond: this.isSample ? null : (1000 * messages) / Math.min(Date.now() - this.#since, RATE_WINDOW_MS),
      publishers: Math.max(stored?.publishers ?? 0, publishers.length),
      recentPublishers: publishers,
      subscribers: stored?.subscribers ?? null,
      last,
      retained: stored?.retained ?? null,
    };
  }
}
