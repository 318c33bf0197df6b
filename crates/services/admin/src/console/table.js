// Tables with search, filters, sorting and pages.

import { get } from './api.js';
import { h } from './dom.js';
import { number } from './format.js';
import { live } from './live.js';
import { remember, route } from './router.js';
import { button, input, select } from './ui.js';

const PAGE_SIZE = 50;
/** The broker searches all entries for each page. This pause limits that to half a percent of its time. */
const pauseAfter = (seconds) => Math.min(Math.max(200 * seconds, 5), 600);

/**
 * A table of all `rows`. Each column has a `title` and a `cell(row)`. Optional: `class`, where `wide`
 * hides the column on a phone and `number` aligns it, and `sort`, the property to sort by.
 */
export function grid(columns, rows, key, sorting) {
  const shown = columns.filter(Boolean);
  const head = shown.map((column) => {
    const direction = sorting && column.sort === sorting.property && sorting.order;
    const sorted = { ASC: 'ascending', DESC: 'descending' }[direction];
    const onclick = () => sorting.change(column.sort, direction === 'DESC' ? 'ASC' : 'DESC');
    return h('th', { scope: 'col', class: column.class, 'aria-sort': sorted },
      column.sort ? button(column.title, onclick) : column.title);
  });
  const body = rows.map((row) =>
    h('tr', { 'data-key': key(row) }, shown.map((column) => h('td', { class: column.class }, column.cell(row)))));
  return h('div.scroll', { tabindex: 0 }, h('table', h('thead', h('tr', head)), h('tbody', body)));
}

/**
 * A table of a list in the REST API, which loads one page at a time. The filters have the names of
 * the query parameters, and are kept in the address of the page.
 *
 * `filters`: `[name, label, options]`; without options, the filter is a text field.
 * `order`: the property to sort by at first, in descending order unless `ascending`.
 * `refresh`: seconds between updates.
 * `above(page)`: content above the table. `empty()`: what to show if the list has no entries.
 * `noMatch(filters)`: what to suggest if no entry matches.
 * @param {{ path: string, columns: unknown[], key: Function, filters?: unknown[], order?: string, ascending?: boolean,
 *   refresh?: number | Function, actions?: unknown, above?: Function, empty: Function, noMatch?: Function }} options
 */
export function table({
  path, columns, key, filters = [], order, ascending, refresh = pauseAfter, actions, above, empty, noMatch,
}) {
  const initial = route().query;
  const state = { sortProperty: order, sortOrder: ascending ? 'ASC' : 'DESC', page: 0, ...initial };
  const defaults = { sortProperty: order, sortOrder: ascending ? 'ASC' : 'DESC' };
  const changed = () => Object.fromEntries(
    Object.entries(state).filter(([name, value]) => value && String(value) !== defaults[name]));
  const change = (values) => {
    Object.assign(state, values);
    remember(changed());
    return rows.refresh();
  };
  const isFiltered = () => filters.some(([name]) => state[name]);

  const load = async () => {
    const page = await get(path, { ...state, pageSize: PAGE_SIZE });
    if (!page.totalPages || state.page < page.totalPages || page.data.length) return page;
    // The list has become shorter.
    state.page = page.totalPages - 1;
    return load();
  };

  const rows = live(refresh, load, (page) => {
    const first = state.page * PAGE_SIZE;
    const sorting = {
      property: state.sortProperty,
      order: state.sortOrder,
      change: (sortProperty, sortOrder) => change({ sortProperty, sortOrder, page: 0 }),
    };
    if (!page.totalElements) {
      return [above?.(page), isFiltered() ? h('p.empty', 'No entry matches the filter.', noMatch?.(state)) : empty()];
    }
    return [
      above?.(page),
      grid(columns, page.data, key, sorting),
      page.totalPages > 1 && h('footer.pages',
        h('span', `${number(first + 1)} to ${number(first + page.data.length)} of ${number(page.totalElements)}`),
        state.page > 0 && button('Previous', () => change({ page: Number(state.page) - 1 })),
        page.hasNext && button('Next', () => change({ page: Number(state.page) + 1 }))),
    ];
  });

  let typing;
  const inputs = filters.map(([name, label, options]) => {
    const set = (event) => change({ [name]: event.target.value, page: 0 });
    if (options) {
      return select(name, { '': label, ...options }, state[name], { 'aria-label': label, onchange: set });
    }
    return input(name, {
      type: 'search', value: state[name], placeholder: label, 'aria-label': label,
      oninput(event) {
        clearTimeout(typing);
        typing = setTimeout(set, 250, { target: event.target });
      },
    });
  });
  const element = h('section.list', h('div.toolbar', { role: 'search' }, inputs, h('div.actions', actions)), rows);
  element.refresh = rows.refresh;
  return element;
}
