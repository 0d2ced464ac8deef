// Addresses of pages, such as `#/queues/%2F/orders?tab=messages`. They contain all state that users may want to
// bookmark.

/** Returns the address of a page. Empty query parameters are omitted. */
export function link(segments, query = {}) {
    const parameters = new URLSearchParams();
    for (const [name, value] of Object.entries(query)) {
        if (value !== undefined && value !== null && value !== '' && value !== false) parameters.set(name, value);
    }
    return `#/${segments.map((segment) => encodeURIComponent(segment)).join('/')}${parameters.size ? `?${parameters}` : ''}`;
}

export function here() {
    const [route, query = ''] = location.hash.replace(/^#\/?/, '').split(/\?(.*)/s);
    const segments = route === '' ? [] : route.split('/').map(decode);
    return { segments, query: Object.fromEntries(new URLSearchParams(query)) };
}

function decode(segment) {
    try {
        return decodeURIComponent(segment);
    } catch {
        return segment;
    }
}

/** Opens a page. `replace` adds no entry to the browser history. */
export function go(segments, query, replace = false) {
    const address = link(segments, query);
    if (address === location.hash) return;
    if (replace) {
        history.replaceState(null, '', address);
        window.dispatchEvent(new HashChangeEvent('hashchange'));
    } else {
        location.hash = address;
    }
}

/** Changes query parameters of the current page. */
export function updateQuery(changes) {
    const { segments, query } = here();
    go(segments, { ...query, ...changes }, true);
}
