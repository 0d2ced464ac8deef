// Suggests the names of queues or exchanges in a text field. The broker filters them, because there can be thousands.

import { build, h, render, widget } from '../core/view.js';
import { get, path } from '../core/api.js';

const NAMES_MAX = 50;
const TYPING_DELAY_MS = 150;

/** Returns the `datalist` for `{ id, kind, vhost, text }`; `kind` is `queues` or `exchanges`. */
export const nameSuggestions = (properties) => widget(make, properties, properties.id);

function make(first) {
    const node = build(h('datalist', { id: first.id }));
    let latest = '';
    let timer = 0;

    async function load({ kind, vhost, text }, request) {
        const { items } = await get(path(kind, vhost), { page: 1, page_size: NAMES_MAX, name: text, columns: 'name' });
        if (request === latest)
            render(
                node,
                items.map(({ name }) => name !== '' && h('option', { value: name, key: name })),
            );
    }

    function update(properties) {
        const request = JSON.stringify(properties);
        if (request === latest) return;
        latest = request;
        clearTimeout(timer);
        // The field also works without suggestions.
        timer = setTimeout(() => load(properties, request).catch(() => render(node)), TYPING_DELAY_MS);
    }

    update(first);
    return { node, update, close: () => clearTimeout(timer) };
}
