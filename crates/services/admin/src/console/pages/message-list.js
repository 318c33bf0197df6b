// The results of a search for past messages, and their export.

import { canReadHistory, get } from '../api.js';
import { h, render } from '../dom.js';
import { count, number } from '../format.js';
import { show } from '../forms.js';
import { bytesOf, hiddenPayloads, publisherLink, valuePreview, whileOnPage } from '../past.js';
import { payload } from '../payload.js';
import { grid } from '../table.js';
import { button, facts, link, moment, notice, problem, topicLink } from '../ui.js';

/**
 * @typedef {import('../past.js').Search} Search
 * @typedef {{ contentType?: string, responseTopic?: string, correlationData?: string, messageExpiryInterval?: number,
 *   userProperties?: { name: string, value: string }[] }} Properties
 * @typedef {import('../past.js').Value
 *   & { id: string, topic: string, publisher: string, qos: number, retain: boolean, properties?: Properties }} Message
 * @typedef {import('../past.js').Hints} Hints
 * @typedef {Hints & { data: Message[], nextCursor: string | null, progress: number }} Page
 */

const SHOWN_BYTES = 16_384;
const EXPORT_PAGE_SIZE = 5000;
/** The browser holds an export until it is complete. */
const MAX_EXPORT_BYTES = 500e6;

/** @param {Message} message */
const received = ({ time }) => `${moment(time)}.${String(time % 1000).padStart(3, '0')}`;

/** @param {Message} message */
const explainLink = ({ id, topic }) => link(['topics', 'explain'], { message: id, topic }, 'Explain');

/**
 * @param {Message} message
 * @param {Hints} hints
 */
function details(message, hints) {
  const { contentType, responseTopic, correlationData, messageExpiryInterval, userProperties = [] } = message.properties ?? {};
  show(message.topic,
    facts(
      ['From', publisherLink(message.publisher, hints)],
      ['Received', received(message)],
      ['QoS', `${message.qos}${message.retain ? ', retained' : ''}`],
      ['Content type', contentType],
      ['Response topic', responseTopic],
      ['Correlation data (base64)', correlationData],
      ['Expiry (seconds)', messageExpiryInterval],
      ['User properties', userProperties.length > 0 && userProperties.map(({ name, value }) => h('div.id', `${name}: ${value}`))]),
    message.payload === undefined ? hiddenPayloads() : payload(bytesOf(message), message.payloadSize, message.decoded),
    h('p', 'Who received it? ', explainLink(message)));
}

/** @type {(hints: Hints) => { title: string, class?: string, cell: (message: Message) => unknown }[]} */
const columns = (hints) => [
  { title: 'Received', class: 'received', cell: (message) => {
    const [day, time] = received(message).split(' ');
    return h('time', h('span.wide', `${day} `), time);
  } },
  { title: 'Topic', class: 'topic', cell: ({ topic }) => topicLink(topic) },
  { title: 'Publisher', class: 'wide', cell: ({ publisher }) => h('span.clipped', publisherLink(publisher, hints)) },
  { title: 'Payload', class: 'last', cell: (message) => h('div', valuePreview(message)) },
  { title: 'Actions', class: 'buttons', cell: (message) => [
    button('Show', () => details(message, hints)), h('span.wide', explainLink(message)),
  ] },
];

class MessageList {
  element = h('div.live');
  #search;
  #pageSize;
  #withTopic;
  /** @type {Hints} */
  #hints = { notes: [], integrationNames: {} };
  /** @type {Message[]} */
  #messages = [];
  /** @type {string | null} Where the search continues. Empty: at the newest message. Null: it is complete. */
  #cursor = '';
  #isFirstPage = true;
  /** @type {{ control: AbortController, label: string, progress: number, found: number } | null} */
  #job = null;
  /** @type {unknown} */
  #error = null;

  /**
   * @param {Search} search
   * @param {{ pageSize: number, withTopic: boolean }} options
   */
  constructor(search, { pageSize, withTopic }) {
    this.#search = search;
    this.#pageSize = pageSize;
    this.#withTopic = withTopic;
    this.#turnTo('');
  }

  /**
   * Requests pages until `take` returns false, or the user cancels.
   * @param {string} label
   * @param {() => object} query
   * @param {(page: Page) => boolean} take
   */
  async #run(label, query, take) {
    const job = { control: whileOnPage(), label, progress: 0, found: 0 };
    [this.#job, this.#error] = [job, null];
    try {
      for (let wantsMore = true; wantsMore;) {
        this.#draw();
        const page = await get('messages', { ...this.#search, ...query() });
        if (job.control.signal.aborted || !this.element.isConnected) break;
        job.progress = page.progress;
        job.found += page.data.length;
        wantsMore = take(page);
      }
    } catch (error) {
      if (this.#job === job) this.#error = error;
    }
    if (this.#job === job) this.#stop();
  }

  #stop() {
    this.#job?.control.abort();
    this.#job = null;
    this.#draw();
  }

  /** @param {string | null} cursor */
  #turnTo(cursor) {
    [this.#messages, this.#cursor, this.#isFirstPage] = [[], cursor, !cursor];
    this.#fill();
  }

  #fill() {
    const missing = () => this.#pageSize - this.#messages.length;
    this.#run('Searching', () => ({ cursor: this.#cursor, limit: missing(), maxPayloadBytes: SHOWN_BYTES }), (page) => {
      this.#messages.push(...page.data);
      this.#hints = page;
      this.#cursor = page.nextCursor;
      return this.#cursor !== null && missing() > 0;
    });
  }

  #export() {
    /** @type {string | null} */
    let cursor = null;
    let file = new Blob();
    this.#run('Exporting', () => ({ cursor, limit: EXPORT_PAGE_SIZE, oldestFirst: true }), (page) => {
      file = new Blob([file, page.data.map((message) => `${JSON.stringify(message)}\n`).join('')]);
      if (file.size > MAX_EXPORT_BYTES) throw new Error('This export is too large for a browser. Use sluice ctl messages export');
      cursor = page.nextCursor;
      if (cursor !== null) return true;
      const href = URL.createObjectURL(file);
      h('a', { href, download: 'messages.jsonl' }).click();
      // The browser reads the file after the click.
      setTimeout(() => URL.revokeObjectURL(href), 60_000);
      return false;
    });
  }

  #status() {
    if (this.#job) {
      const { label, progress, found } = this.#job;
      return [
        h('progress', { value: progress, 'aria-label': label }),
        h('span.loading', `${label}: ${Math.floor(100 * progress)} %, ${number(found)} found`),
        button('Cancel', () => this.#stop()),
      ];
    }
    const { length } = this.#messages;
    const isStopped = this.#cursor !== null && length < this.#pageSize;
    const found = count(length, this.#isFirstPage ? 'message' : 'older message');
    return [
      h('span.muted', isStopped ? `Stopped after ${found}` : `${found}${length > 1 ? ', newest first' : ''}`),
      h('div.actions',
        isStopped ? button('Continue', () => this.#fill()) : this.#cursor && button('Older', () => this.#turnTo(this.#cursor)),
        button(this.#isFirstPage ? 'Refresh' : 'Newest', () => this.#turnTo('')),
        canReadHistory() && length > 0 && button('Export all', () => this.#export())),
    ];
  }

  #draw() {
    const shown = columns(this.#hints).filter(({ title }) => this.#withTopic || title !== 'Topic');
    render(this.element,
      h('div.toolbar', this.#status()),
      this.#hints.notes.map((note) => notice('info', note)),
      this.#error && problem(this.#error),
      this.#messages.length > 0 && [grid(shown, this.#messages, (/** @type {Message} */ { id }) => id), hiddenPayloads()]);
  }
}

/**
 * @param {Search} search
 * @param {{ pageSize: number, withTopic: boolean }} options
 */
export const messageList = (search, options) => new MessageList(search, options).element;
