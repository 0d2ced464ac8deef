// Tables with sortable columns, selectable rows and a caption for screen readers.

import { h } from '../core/view.js';
import { count } from '../core/format.js';
import { icon } from './icons.js';

/**
 * Columns are `{ label, cell(row), sort?, number?, rank?, isHead?, class?, when? }`: `sort` is the sort field, `rank` is `less` or
 * `least` if the column is hidden on narrow screens, and `when(row)` hides it unless it is true for some row. `picked` is
 * `{ keys: Set, toggle(key), toggleAll(keys), label(row) }`. With `isStacked`, a phone shows the cells of a row below each
 * other; this is for tables that have no column to spare.
 */
export function table({ caption, columns: all, rows, keyOf, sorted, onSort, picked, empty, isStacked }) {
    if (rows.length === 0) return h('div', { class: 'empty', key: 'empty' }, empty ?? 'No entries');
    const keys = rows.map(keyOf);
    const columns = all.filter(({ when }) => !when || rows.some(when));
    return h(
        'div',
        { class: ['table', isStacked && 'stacked'], role: 'region', 'aria-label': caption, tabindex: 0, key: 'table' },
        h(
            'table',
            {},
            h('caption', { class: 'quiet' }, caption),
            h(
                'thead',
                {},
                h(
                    'tr',
                    {},
                    picked && pickAll(picked, keys),
                    columns.map((column) => head(column, sorted, onSort)),
                ),
            ),
            h(
                'tbody',
                {},
                rows.map((row, at) => line(row, keys[at], columns, picked)),
            ),
        ),
    );
}

const classes = (column) => [column.number && 'number', column.rank, column.class];

function head(column, sorted, onSort) {
    const isSorted = column.sort && sorted?.by === column.sort;
    const direction = isSorted && (sorted.isReverse ? 'descending' : 'ascending');
    const sorts = column.sort && onSort;
    return h(
        'th',
        { scope: 'col', class: classes(column), 'aria-sort': direction, title: column.help, key: column.label },
        sorts
            ? h(
                  'button',
                  {
                      class: 'sort',
                      type: 'button',
                      on: { click: () => onSort(column.sort, isSorted ? !sorted.isReverse : Boolean(column.number)) },
                  },
                  column.label,
                  h('span', { class: 'arrow' }, isSorted && icon(sorted.isReverse ? 'down' : 'up', 10)),
              )
            : column.label,
    );
}

function pickAll(picked, keys) {
    const pickedCount = keys.filter((key) => picked.keys.has(key)).length;
    return h(
        'th',
        { class: 'pick', scope: 'col', key: 'pick' },
        h('input', {
            type: 'checkbox',
            'aria-label': 'Select all on this page',
            checked: pickedCount === keys.length,
            indeterminate: pickedCount > 0 && pickedCount < keys.length,
            on: { change: () => picked.toggleAll(keys) },
        }),
    );
}

function line(row, key, columns, picked) {
    return h(
        'tr',
        { key },
        picked &&
            h(
                'td',
                { class: 'pick' },
                h('input', {
                    type: 'checkbox',
                    'aria-label': `Select ${picked.label(row)}`,
                    checked: picked.keys.has(key),
                    on: { change: () => picked.toggle(key) },
                }),
            ),
        columns.map((column) =>
            h(
                column.isHead ? 'th' : 'td',
                { scope: column.isHead && 'row', class: classes(column), 'data-label': column.label },
                column.cell(row),
            ),
        ),
    );
}

/** Formats a number; zeros are less prominent. */
export const figure = (value, format) => (value === 0 ? h('span', { class: 'zero' }, format(value)) : format(value));

export const countColumn = (label, field, rank) => ({
    label,
    sort: field,
    number: true,
    rank,
    cell: (row) => figure(row[field], count),
});

/** Sorts rows in the browser, for lists without pages. */
export function sortRows(rows, { by, isReverse }, sortValue) {
    const of = sortValue ?? ((row) => by.split('.').reduce((at, part) => at?.[part], row));
    const order = (a, b) => {
        const [x, y] = [of(a), of(b)];
        if (x === y) return 0;
        if (x === undefined || x === null) return -1;
        if (y === undefined || y === null) return 1;
        return typeof x === 'string' ? x.localeCompare(String(y)) : x < y ? -1 : 1;
    };
    const sorted = [...rows].sort(order);
    return isReverse ? sorted.reverse() : sorted;
}
