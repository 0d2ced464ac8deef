// Buttons for the pages of a list.

import { h } from '../core/view.js';
import { count } from '../core/format.js';

/** Calls `turn(to)` with the number of the selected page. */
export function pager(at, pages, turn) {
    const step = (label, to, can) =>
        h('button', { class: 'button small', type: 'button', disabled: !can, on: { click: () => turn(to) } }, label);
    return h(
        'span',
        { class: 'end' },
        step('First', 1, at > 1),
        step('Previous', at - 1, at > 1),
        h('span', { class: 'muted nowrap' }, `Page ${count(at)} of ${count(Math.max(1, pages))}`),
        step('Next', at + 1, at < pages),
        step('Last', pages, at < pages),
    );
}
