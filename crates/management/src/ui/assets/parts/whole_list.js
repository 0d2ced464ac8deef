// A list that is loaded whole, and filtered, sorted and paged in the browser.

import { h } from '../core/view.js';
import { updateQuery } from '../core/router.js';
import { plural } from '../core/format.js';
import { filterField, loading } from './elements.js';
import { pager } from './pager.js';
import { sortRows, table } from './table.js';

const PAGE_SIZE = 200;

/** Takes `{ page, caption, unit, columns, keyOf, sort, nameOf?, picking?, isStacked? }`; `view(rows)` returns the list. */
export function wholeList({ page, caption, unit, columns, keyOf, sort, nameOf = (row) => row.name, picking, beside, isStacked }) {
    const picked = new Set();
    const selection = picking && {
        keys: picked,
        label: picking.label,
        toggle(key) {
            if (!picked.delete(key)) picked.add(key);
            page.redraw();
        },
        toggleAll(keys) {
            const all = keys.every((key) => picked.has(key));
            for (const key of keys) all ? picked.delete(key) : picked.add(key);
            page.redraw();
        },
    };

    function view(rows) {
        if (rows === null) return h('section', { class: 'card' }, loading(page));
        const sorted = { by: page.query.sort ?? sort, isReverse: page.query.desc === '1' };
        const text = (page.query.name ?? '').toLowerCase();
        const matches = sortRows(
            rows.filter((row) => nameOf(row).toLowerCase().includes(text)),
            sorted,
        );
        const pages = Math.ceil(matches.length / PAGE_SIZE);
        const at = Math.max(1, Math.min(pages, Number(page.query.page) || 1));
        const shown = matches.slice((at - 1) * PAGE_SIZE, at * PAGE_SIZE);
        const present = new Set(shown.map(keyOf));
        for (const key of picked) if (!present.has(key)) picked.delete(key);
        return h(
            'section',
            { class: 'card', 'aria-label': caption },
            h(
                'div',
                { class: 'bar', role: 'search', 'aria-label': `Filter ${unit[1]}` },
                filterField(page, `Filter ${unit[1]} by name`),
                beside,
                h(
                    'span',
                    { class: 'end muted', role: 'status' },
                    matches.length === rows.length
                        ? plural(rows.length, ...unit)
                        : `${matches.length} of ${plural(rows.length, ...unit)}`,
                ),
            ),
            picked.size > 0 &&
                h(
                    'div',
                    { class: 'bar picked', role: 'group', 'aria-label': 'Actions for the selection' },
                    h('strong', {}, `${picked.size} selected`),
                    picking.actions(
                        shown.filter((row) => picked.has(keyOf(row))),
                        () => picked.clear(),
                    ),
                ),
            table({
                caption,
                columns,
                rows: shown,
                keyOf,
                sorted,
                onSort: (by, isReverse) => updateQuery({ sort: by, desc: isReverse ? '1' : '', page: '' }),
                picked: selection,
                isStacked,
                empty: text ? `No ${unit[1]} match the filter` : `No ${unit[1]}`,
            }),
            pages > 1 &&
                h(
                    'nav',
                    { class: 'bar foot', 'aria-label': 'Pages of the list' },
                    pager(at, pages, (to) => updateQuery({ page: to })),
                ),
        );
    }

    return { view };
}
