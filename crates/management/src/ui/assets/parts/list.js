// A list that the broker filters, sorts and pages. Its state is part of the address.

import { h } from '../core/view.js';
import { get } from '../core/api.js';
import { updateQuery } from '../core/router.js';
import { remember, settings } from '../core/settings.js';
import { count } from '../core/format.js';
import { loading } from './elements.js';
import { pager } from './pager.js';
import { table } from './table.js';

const SIZES = [50, 100, 200, 500];
const TYPING_DELAY_MS = 250;

/**
 * `{ page, endpoint(): path, columns, keyOf, caption, unit: [one, many], sort: default field, parameters?, picking?: { label, actions(rows) } }`.
 * Returns `{ load(signal), view(), rows() }`.
 */
export function pagedList(options) {
    const { page } = options;
    const state = { found: null, picked: new Set(), typing: 0, typed: null };

    const listQuery = () => {
        const { query } = page;
        return {
            page: Math.max(1, Number(query.page) || 1),
            name: query.name ?? '',
            isRegex: query.regex === '1',
            by: query.sort ?? options.sort,
            isReverse: (query.desc ?? (options.isReverse ? '1' : '')) === '1',
        };
    };

    async function load(signal) {
        const query = listQuery();
        const parameters = {
            page: query.page,
            page_size: settings.pageSize,
            name: query.name,
            use_regex: Boolean(query.isRegex),
            sort: query.by,
            sort_reverse: Boolean(query.isReverse),
            pagination: true,
            ...options.parameters?.(),
        };
        try {
            state.found = await get(options.endpoint(), parameters, { signal });
        } catch (error) {
            // The last page may no longer exist.
            if (query.page > 1 && (error.status === 400 || error.status === 404) && /page/i.test(error.message))
                return updateQuery({ page: '' });
            throw error;
        }
        const present = new Set(rows().map(options.keyOf));
        for (const key of state.picked) if (!present.has(key)) state.picked.delete(key);
    }

    const rows = () => state.found?.items ?? (Array.isArray(state.found) ? state.found : []);
    const pickedRows = () => rows().filter((row) => state.picked.has(options.keyOf(row)));

    function filter(changes) {
        state.picked.clear();
        updateQuery({ ...changes, page: '' });
    }

    function onType(event) {
        clearTimeout(state.typing);
        const text = event.target.value;
        state.typing = setTimeout(() => filter({ name: text }), TYPING_DELAY_MS);
    }

    const picking = options.picking && {
        keys: state.picked,
        label: options.picking.label,
        toggle(key) {
            if (!state.picked.delete(key)) state.picked.add(key);
            page.redraw();
        },
        toggleAll(keys) {
            const all = keys.every((key) => state.picked.has(key));
            for (const key of keys) all ? state.picked.delete(key) : state.picked.add(key);
            page.redraw();
        },
    };

    function view() {
        const query = listQuery();
        return h(
            'section',
            { class: 'card', 'aria-label': options.caption },
            filterBar(query),
            state.picked.size > 0 && pickedBar(),
            state.found === null
                ? loading(page)
                : table({
                      caption: options.caption,
                      columns: options.columns,
                      rows: rows(),
                      keyOf: options.keyOf,
                      sorted: { by: query.by, isReverse: query.isReverse },
                      onSort: (by, isReverse) => updateQuery({ sort: by, desc: isReverse ? '1' : '0', page: '' }),
                      picked: picking,
                      empty: query.name ? `No ${options.unit[1]} match the filter` : `No ${options.unit[1]}`,
                  }),
            state.found && foot(query),
        );
    }

    function filterBar(query) {
        return h(
            'div',
            { class: 'bar', role: 'search', 'aria-label': `Filter ${options.unit[1]}` },
            h('input', {
                type: 'search',
                value: query.name,
                placeholder: query.isRegex ? 'Regular expression' : 'Filter by name',
                'aria-label': `Filter ${options.unit[1]} by name`,
                'aria-keyshortcuts': '/',
                autocomplete: 'off',
                spellcheck: 'false',
                on: { input: onType },
            }),
            h(
                'label',
                { class: 'check' },
                h('input', {
                    type: 'checkbox',
                    checked: query.isRegex,
                    on: { change: (event) => filter({ regex: event.target.checked ? '1' : '' }) },
                }),
                'Regex',
            ),
            options.filters?.(),
            h('span', { class: 'end muted', role: 'status' }, summary(query)),
        );
    }

    function summary(query) {
        const { found } = state;
        if (!found) return '';
        const total = found.total_count ?? rows().length;
        const filtered = found.filtered_count ?? total;
        const unit = options.unit[total === 1 ? 0 : 1];
        return query.name || filtered !== total ? `${count(filtered)} of ${count(total)} ${unit}` : `${count(total)} ${unit}`;
    }

    function pickedBar() {
        const chosen = pickedRows();
        return h(
            'div',
            { class: 'bar picked', role: 'group', 'aria-label': 'Actions for the selection' },
            h('strong', {}, `${chosen.length} selected`),
            options.picking.actions(chosen, () => state.picked.clear()),
        );
    }

    function foot(query) {
        const turn = (to) => updateQuery({ page: to === 1 ? '' : to });
        return h(
            'nav',
            { class: 'bar foot', 'aria-label': 'Pages of the list' },
            h(
                'label',
                { class: 'check muted' },
                'Rows ',
                h(
                    'select',
                    { value: String(settings.pageSize), on: { change: (event) => resize(Number(event.target.value)) } },
                    SIZES.map((size) => h('option', { value: String(size) }, size)),
                ),
            ),
            pager(query.page, state.found.page_count ?? 1, turn),
        );
    }

    function resize(size) {
        remember({ pageSize: size });
        updateQuery({ page: '' });
        page.reload();
    }

    return { load, view, rows };
}
