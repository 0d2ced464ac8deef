// Loads the bindings of a queue or exchange page by page, because there can be thousands.

import { h } from '../core/view.js';
import { get } from '../core/api.js';
import { updateQuery } from '../core/router.js';
import { count, plural } from '../core/format.js';
import { pager } from './pager.js';

const PAGE_SIZE = 100;

/** Loads one page of the bindings at a path. */
export const bindingPage = (endpoint, signal, number = 1) => get(endpoint, { page: number, page_size: PAGE_SIZE }, { signal });

/** The query parameter `name` contains the page number. Returns `{ load(signal), rows(), isPart(), foot() }`. */
export function pagedBindings({ page, endpoint, name }) {
    let result = null;
    const pageNumber = () => Math.max(1, Number(page.query[name]) || 1);

    async function load(signal) {
        try {
            result = await bindingPage(endpoint, signal, pageNumber());
        } catch (error) {
            // The last page may no longer exist.
            if (pageNumber() > 1 && error.status === 400) return updateQuery({ [name]: '' });
            throw error;
        }
    }

    const rows = () => result?.items ?? null;
    const isPart = () => result?.page_count > 1;
    const foot = () =>
        isPart() &&
        h(
            'div',
            { class: 'bar foot' },
            h(
                'span',
                { class: 'muted', role: 'status' },
                `${count(result.items.length)} of ${plural(result.total_count, 'binding')}`,
            ),
            pager(result.page, result.page_count, (to) => updateQuery({ [name]: to === 1 ? '' : to })),
        );
    return { load, rows, isPart, foot };
}
