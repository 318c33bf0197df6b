// The topic tree. Only the open levels are loaded, each one page at a time. A search has a single level.

import { request } from '../api.js';
import { h } from '../dom.js';
import { naturalOrder, number, time } from '../format.js';
import { live } from '../live.js';
import {
  LONGEST_SCAN_SECONDS, distinct, hiddenPayloads, lastValue, partial, pauseAfterScan, publisherLink, rate,
  valuePreview, whileOnPage, withQuery,
} from '../past.js';
import { address } from '../router.js';
import { SeenTopics } from '../seen-topics.js';
import { onTreeKey } from '../tree-keys.js';
import { ago, brokerOptions, button, command, empty, icon, input, moment } from '../ui.js';
import { historyIsOff } from './history.js';

/**
 * @typedef {import('../past.js').Branch} Branch
 * @typedef {import('../past.js').Level} Level
 */

const PAGE_SIZE = 50;
const MAX_INDENT = 10;
const COLUMNS = [
  ['Topic'], ['Last value'], ['Received', 'wide'], ['Rate', 'number wide'], ['Publishers', 'wide'],
  ['Subscribers', 'number wide'],
];

/**
 * The open levels, by their prefix such as `plant/7/`, with the first names of the pages that the user has turned to.
 * They stay open while the user visits other pages.
 * @type {Map<string, string[]>}
 */
const opened = new Map();
addEventListener('session', () => opened.clear());

/** @param {string} prefix */
const indent = (prefix) => prefix.split('/').slice(1, MAX_INDENT + 1).map(() => h('span.indent'));

export class Tree {
  /** @type {Map<string, Level>} The responses, by the address of their request. */
  #responses = new Map();
  #reusesResponses = false;
  #scanTime = 0;
  /** @type {number | undefined} */
  #scanSeconds;
  #seen = new SeenTopics();
  #signal = whileOnPage().signal;
  #loadedAt = 0;
  #opened;
  #find;
  #chosen;
  #choose;

  /** @param {{ find?: string, topic?: string, choose: (topic: string) => void }} options */
  constructor({ find, topic, choose }) {
    this.#opened = find ? /** @type {typeof opened} */ (new Map()) : opened;
    this.#find = find;
    this.#chosen = topic;
    this.#choose = choose;
    this.element = live(() => pauseAfterScan(this.#scanTime), this.#load.bind(this), this.#view.bind(this));
  }

  /** @param {string} [topic] */
  async mark(topic) {
    this.#chosen = topic;
    this.#reusesResponses = true;
    await this.#refresh();
    this.#scrollToChosen();
  }

  #scrollToChosen() {
    this.element.querySelector('[aria-current]')?.scrollIntoView({ block: 'nearest' });
  }

  /**
   * Opens the levels above a topic, at the pages that lead to it.
   * @param {string} topic
   */
  async #reveal(topic) {
    let prefix = '';
    for (const name of topic.split('/', MAX_INDENT)) {
      const starts = this.#opened.get(prefix) ?? [];
      const { next } = await this.#level(prefix);
      if (this.#signal.aborted) return;
      const isOnPage = naturalOrder(name, starts.at(-1) ?? '') >= 0 && (!next || naturalOrder(name, next) < 0);
      this.#opened.set(prefix, isOnPage ? starts : [name]);
      const { data } = await this.#level(prefix);
      if (!data.some((branch) => branch.name === name && branch.topicsBelow)) return;
      prefix += `${name}/`;
    }
  }

  async #load() {
    const isFirst = !this.#loadedAt;
    if (!this.#reusesResponses) {
      this.#responses.clear();
      this.#scanTime = 0;
      this.#loadedAt = Date.now();
    }
    this.#reusesResponses = false;
    if (isFirst && this.#chosen && !this.#find) await this.#reveal(this.#chosen);
    /** @type {Map<string, Level>} */
    const levels = new Map();
    const prefixes = [''];
    for (const prefix of prefixes) {
      const level = await this.#level(prefix);
      levels.set(prefix, level);
      if (this.#signal.aborted) break;
      prefixes.push(...level.data.map(({ topic }) => `${topic}/`).filter((below) => this.#opened.has(below)));
    }
    if (isFirst) requestAnimationFrame(() => this.#scrollToChosen());
    return levels;
  }

  /**
   * @param {string} prefix
   * @returns {Promise<Level>}
   */
  async #level(prefix) {
    const page = { start: this.#opened.get(prefix)?.at(-1) ?? '', limit: PAGE_SIZE, textSearch: this.#find };
    const parent = prefix ? prefix.slice(0, -1) : undefined;
    const path = withQuery('topics/tree', { parent, ...page, scanSeconds: this.#scanSeconds });
    const begin = performance.now();
    const level = this.#responses.get(path) ?? await request('GET', path);
    this.#responses.set(path, level);
    this.#scanTime += (performance.now() - begin) / 1000;
    if (level.coverage) return level;
    this.#seen.listen(this.#signal);
    return this.#seen.addTo(level, { prefix, ...page });
  }

  async #refresh() {
    this.element.ariaBusy = 'true';
    await this.element.refresh();
    this.element.ariaBusy = null;
  }

  /**
   * @param {string} prefix
   * @param {string[] | null} starts Null closes the level.
   */
  #open(prefix, starts) {
    if (starts) this.#opened.set(prefix, starts);
    else this.#opened.delete(prefix);
    this.#reusesResponses = true;
    this.#refresh();
  }

  /** @param {Map<string, Level>} levels */
  #view(levels) {
    const coverages = [...levels.values()].map(({ coverage }) => coverage);
    const [shortest] = coverages.sort((a, b) => (b?.since ?? 0) - (a?.since ?? 0));
    const readFurther = () => {
      this.#scanSeconds = LONGEST_SCAN_SECONDS;
      this.#refresh();
    };
    const rows = this.#rows(levels, '');
    const none = this.#find
      ? h('p.empty', `No topic with “${this.#find}” in its name was found.`)
      : empty('There are no topics yet', command(`mosquitto_pub ${brokerOptions()} -t plant/7/temp -m 21.5`));
    const head = h('tr', COLUMNS.map(([title, kind]) => h('th', { scope: 'col', class: kind }, title)));
    return [
      !shortest && historyIsOff(`The tree shows retained messages, and ${this.#seen.isSample ? 'a sample of ' : ''}`
        + 'the messages that arrive while this page is open.'),
      partial(shortest, !this.#scanSeconds && readFurther),
      rows.length
        ? h('div.scroll', { tabindex: 0, 'data-key': 'tree', onkeydown: onTreeKey },
          h('table.tree', h('thead', head), h('tbody', rows)))
        : none,
      h('footer.pages',
        h('span', shortest && `Retained messages, and messages since ${moment(shortest.since)}. `,
          `Updated at ${time(this.#loadedAt)}.`),
        button('Refresh', () => this.#refresh())),
      [...new Set([...levels.values()].flatMap(({ notes }) => notes))].map((note) => h('p.muted', note)),
      shortest && hiddenPayloads(),
    ];
  }

  /**
   * @param {Map<string, Level>} levels
   * @param {string} prefix
   * @returns {Element[]}
   */
  #rows(levels, prefix) {
    const level = levels.get(prefix);
    if (!level) return [];
    const rows = level.data.flatMap((branch) =>
      [this.#row(prefix, branch, level), ...this.#rows(levels, `${branch.topic}/`)]);
    return level.next || this.#opened.get(prefix)?.length ? [this.#pager(prefix, level.next), ...rows] : rows;
  }

  /**
   * @param {string} prefix
   * @param {Branch} branch
   * @param {Level} level
   */
  #row(prefix, branch, level) {
    const { name, topic, topicsBelow, publishers, mayHaveMore } = branch;
    const value = lastValue(branch);
    const isOpen = this.#opened.has(`${topic}/`);
    const label = name || '(empty)';
    const toggle = h('button.toggle', {
      type: 'button',
      'aria-expanded': String(isOpen),
      'aria-label': `Topics below ${prefix}${label}`,
      onclick: () => this.#open(`${topic}/`, isOpen ? null : []),
    }, icon('expand'), !value && h('span.id', label));
    const href = address(['topics'], { find: this.#find, topic });
    /** @param {MouseEvent} event */
    const onclick = (event) => {
      if (event.ctrlKey || event.metaKey || event.shiftKey) return;
      event.preventDefault();
      this.#choose(topic);
    };
    return h('tr', { 'data-key': topic },
      h('td', h('div.branch', indent(prefix), topicsBelow ? toggle : h('span.leaf'),
        value && h('a.id', { href, onclick, 'aria-current': topic === this.#chosen && 'true' }, label))),
      h('td.last', h('div', value
        ? [valuePreview(value), branch.retained?.time === value.time && h('small.wide', 'retained')]
        : h('a.muted', { href: address(['topics', 'search'], { topicFilter: `${topic}/#` }) },
          `${distinct(topicsBelow, mayHaveMore)} ${topicsBelow === 1 && !mayHaveMore ? 'topic' : 'topics'}`))),
      h('td.wide', value && ago(value.time)),
      h('td.number.wide', rate(branch)),
      h('td.wide', h('span.clipped', publishers === 1
        ? publisherLink(branch.recentPublishers[0], level) : `${distinct(publishers, mayHaveMore)} clients`)),
      h('td.number.wide', value && number(branch.subscribers)));
  }

  /**
   * @param {string} prefix
   * @param {string | null} next
   */
  #pager(prefix, next) {
    const starts = this.#opened.get(prefix) ?? [];
    /** @param {{ target: HTMLInputElement }} event */
    const onchange = ({ target }) => this.#open(prefix, target.value ? [...starts, target.value.split('/')[0]] : []);
    // No topic contains `#`, so the key is unique.
    return h('tr', { 'data-key': `${prefix}#` }, h('td', { colspan: COLUMNS.length }, h('div.branch', indent(prefix),
      h('div.actions',
        !this.#find && input('start', { type: 'search', placeholder: 'Jump to a name', 'aria-label': 'Jump to a name', onchange }),
        next && button(`Next ${PAGE_SIZE}`, () => this.#open(prefix, [...starts, next])),
        starts.length > 0 && button('Back', () => this.#open(prefix, starts.slice(0, -1)))))));
  }
}
