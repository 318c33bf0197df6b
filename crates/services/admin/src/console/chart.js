// A line chart of values over time.

import { h, render } from './dom.js';
import { date, minute, time } from './format.js';

const DAY_MS = 86_400_000;
const LABELS = 4;

/** The smallest of 1, 2, 5, 10, 20, 50, … that is not below `value`. */
function ceiling(value) {
  const magnitude = 10 ** Math.floor(Math.log10(value));
  return [1, 2, 5, 10].map((step) => step * magnitude).find((step) => step >= value);
}

/** Returns an SVG path. Missing values leave a gap, except a single one, which is only a late measurement. */
function line(values, top) {
  const points = values.map((value, index) => {
    if (value === null) return '';
    const y = (100 - (value / top) * 100).toFixed(1);
    const starts = (values[index - 1] ?? values[index - 2] ?? null) === null;
    // A single point is visible as a line to itself.
    return starts ? `M${index} ${y}L${index} ${y}` : `L${index} ${y}`;
  });
  return points.join('');
}

/**
 * `model`: `title`, `from` and `stepMs` (the time of the first value, and between two values),
 * `series` (a list of `name`, `values` and `tone`), `format` for a value, and `least`, the minimum for the upper end of
 * the scale.
 *
 * The pointer shows the values of one moment, in all charts of the page.
 */
class TimeChart extends HTMLElement {
  /** The position of the pointer, from 0 (left) to 1. */
  static pointed = null;
  #model;

  get model() {
    return this.#model;
  }

  set model(model) {
    this.#model = model;
    this.draw();
  }

  static point(position) {
    TimeChart.pointed = position;
    document.querySelectorAll('time-chart').forEach((chart) => chart.draw());
  }

  draw() {
    const { title, from, stepMs, series, format, least = 1 } = this.#model;
    const length = series[0].values.length;
    const latest = series[0].values.findLastIndex((value) => value !== null);
    const shown = TimeChart.pointed === null ? latest : Math.round(TimeChart.pointed * (length - 1));
    const top = ceiling(Math.max(least, ...series.flatMap(({ values }) => values)));
    const momentOf = (index) => from + index * stepMs;
    const tick = (part) => {
      const at = momentOf((part * (length - 1)) / (LABELS - 1));
      if (length * stepMs < LABELS * 60_000) return time(at);
      return length * stepMs > 2 * DAY_MS ? date(at).slice(5) : minute(at);
    };
    const onpointermove = ({ currentTarget, clientX }) => {
      const { left, width } = currentTarget.getBoundingClientRect();
      TimeChart.point(Math.min(Math.max((clientX - left) / width, 0), 1));
    };
    render(this,
      h('header',
        h('span.title', title),
        TimeChart.pointed !== null && h('span.moment', time(momentOf(shown))),
        series.map(({ name, values, tone }) =>
          h(`span.value.${tone}`, name && h('span.name', name), h('strong', format(values[shown]))))),
      h('div.plot', { onpointermove, onpointerleave: () => TimeChart.point(null) },
        h('span.top', format(top)),
        h('svg', { viewBox: `0 0 ${length - 1} 100`, preserveAspectRatio: 'none', 'aria-hidden': 'true' },
          [0, 50, 100].map((y) => h('line.scale', { x1: 0, x2: length - 1, y1: y, y2: y })),
          series.map(({ values, tone }) => h(`path.${tone}`, { d: line(values, top) })),
          TimeChart.pointed !== null && h('line.cursor', { x1: shown, x2: shown, y1: 0, y2: 100 }))),
      h('footer', { 'aria-hidden': 'true' }, Array.from({ length: LABELS }, (_, part) => h('span', tick(part)))));
  }
}

customElements.define('time-chart', TimeChart);

export const chart = (model) => h('time-chart', { model });
