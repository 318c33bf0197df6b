// A chart of a topic's values. Unlike the broker's own measurements, they are irregular and can be negative.

import { h, render } from './dom.js';
import { date, minute, time } from './format.js';
import { moment } from './ui.js';

/**
 * @typedef {{ time: number, count: number, mean: number, min: number, max: number }} Point
 * @typedef {{ title: string, points: Point[] }} Model
 */

const DAY_MS = 86_400_000;
/** Up to this number, each point is marked. */
const MAX_DOTS = 60;

/** @param {number} value */
const format = (value) => String(Number.isInteger(value) ? value : Number(value.toPrecision(7)));

/**
 * Returns where `value` lies between the ends, from 0 to 100. Halving them prevents an overflow.
 * @param {number} value
 * @param {number} from
 * @param {number} to
 */
const percent = (value, from, to) => (from === to ? 50 : 100 * ((value / 2 - from / 2) / (to / 2 - from / 2)));

class ValueChart extends HTMLElement {
  /** @type {Model} */
  #model = { title: '', points: [] };
  /** @type {number | null} The position of the pointer, from 0 (left) to 100. */
  #pointed = null;

  get model() {
    return this.#model;
  }

  set model(model) {
    this.#model = model;
    this.#draw();
  }

  /** @param {PointerEvent} event */
  #point = ({ type, currentTarget, clientX }) => {
    const { left, right } = /** @type {Element} */ (currentTarget).getBoundingClientRect();
    this.#pointed = type === 'pointerleave' ? null : percent(clientX, left, right);
    this.#draw();
  };

  #draw() {
    const { title, points } = this.#model;
    const [first, last] = [points[0].time, points[points.length - 1].time];
    const [bottom, top] = [Math.min(...points.map(({ min }) => min)), Math.max(...points.map(({ max }) => max))];
    /** @param {Point} point */
    const x = (point) => percent(point.time, first, last);
    /** @param {'min' | 'mean' | 'max'} part */
    const places = (part) => points.map((point) => `${x(point).toFixed(2)} ${percent(point[part], top, bottom).toFixed(2)}`);
    /** @param {Point} point */
    const distance = (point) => Math.abs(x(point) - (this.#pointed ?? 100));
    const shown = points.reduce((nearest, point) => (distance(point) < distance(nearest) ? point : nearest));
    const ticks = [first, (first + last) / 2, last].map((at) =>
      h('span', last - first > DAY_MS / 2 ? `${date(at).slice(5)} ${minute(at)}` : time(at)));
    render(this,
      h('header',
        h('bdi.title', title),
        h('span.moment', moment(shown.time), shown.min < shown.max && `, ${format(shown.min)} to ${format(shown.max)}, mean`),
        h('span.value', h('strong', format(shown.mean)))),
      h('div.axis', h('span', format(top)), bottom < top && h('span', format(bottom))),
      h('div.plot', { onpointermove: this.#point, onpointerleave: this.#point },
        h('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none', 'aria-hidden': 'true' },
          [0, 50, 100].map((y) => h('line.scale', { x1: 0, x2: 100, y1: y, y2: y })),
          h('path.range', { d: `M${[...places('max'), ...places('min').reverse()].join('L')}Z` }),
          h('path.first', { d: `M${places('mean').join('L')}` }),
          points.length <= MAX_DOTS && h('path.first.dots', { d: places('mean').map((place) => `M${place}h0`).join('') }),
          this.#pointed !== null && h('line.cursor', { x1: x(shown), x2: x(shown), y1: 0, y2: 100 }))),
      h('footer', { 'aria-hidden': 'true' }, ticks));
  }
}

customElements.define('value-chart', ValueChart);

/** @param {Model} model It needs at least one point. */
export const valueChart = (model) => h('value-chart', { model });
