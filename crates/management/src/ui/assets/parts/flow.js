// The numbers of messages that have entered a queue or exchange, and that have left it for each reason.

import { h } from '../core/view.js';
import { link } from '../core/router.js';
import { count } from '../core/format.js';
import { card, definitionList } from './elements.js';

/** Turns `no_route` into "No route". */
export const reasonText = (name) => name[0].toUpperCase() + name.slice(1).replaceAll('_', ' ');

/** Takes a queue or exchange of the HTTP API. Returns nothing if it has no such counters. */
export function flowCard({ name, flow }) {
    if (!flow) return null;
    const left = Object.entries(flow.left ?? {}).map(([reason, number]) => [reasonText(reason), count(number)]);
    const undeliverable =
        flow.undeliverable > 0 &&
        h('a', { class: 'tag bad', href: link(['undeliverable'], { name }) }, `${count(flow.undeliverable)} undeliverable`);
    return card(
        'Where messages went',
        { beside: undeliverable },
        h('div', { class: 'body' }, definitionList([['Received', count(flow.entered)], ...left])),
    );
}
