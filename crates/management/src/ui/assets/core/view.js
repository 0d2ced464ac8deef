// A small virtual DOM. `render` changes only elements that differ, so focus, selection and scroll position survive a
// refresh. Text is never parsed as HTML.

const SVG = 'http://www.w3.org/2000/svg';

/** Set as DOM properties, and only when the new value differs, so that user input is kept. */
const PROPERTIES = new Set(['value', 'checked', 'indeterminate', 'selected']);

/** Creates an element. Properties are attributes, except `on` (event listeners), `key` (identity among siblings) and `ref` (called with the node). */
export function h(tag, properties, ...children) {
    const { key, ...rest } = properties ?? {};
    return { tag, key, properties: rest, children: flat(children) };
}

/** Creates an element that draws itself: `make(properties)` returns `{ node, update(properties), close() }`. */
export function widget(make, properties, key) {
    return { make, key, properties, children: [] };
}

/** Characters that change the direction of text or are invisible. With them, one name could look like another. */
const DECEPTIVE = /[\u061c\u200b\u200e\u200f\u202a-\u202e\u2060-\u206f\ufeff]/g;

const visible = (text) => text.replace(DECEPTIVE, (found) => `\\u{${found.charCodeAt(0).toString(16)}}`);

function flat(children) {
    const out = [];
    for (const child of children.flat(Infinity)) {
        if (child === null || child === undefined || child === false || child === true) continue;
        out.push(typeof child === 'object' ? child : { text: visible(String(child)) });
    }
    return out;
}

const shown = new WeakMap();

/** Makes the children of `root` equal to `tree`. */
export function render(root, ...tree) {
    const updated = flat(tree);
    patchChildren(root, shown.get(root) ?? [], updated, false);
    shown.set(root, updated);
}

/** Creates a node outside of a rendered tree. */
export function build(element) {
    return create(element, false);
}

function create(element, inSvg) {
    if (element.text !== undefined) {
        element.node = document.createTextNode(element.text);
    } else if (element.make) {
        element.live = element.make(element.properties);
        element.node = element.live.node;
    } else {
        const svg = inSvg || element.tag === 'svg';
        element.node = svg ? document.createElementNS(SVG, element.tag) : document.createElement(element.tag);
        patchChildren(element.node, [], element.children, svg);
        // Properties are set after the children, because the value of a select must be one of its options.
        patchProperties(element.node, {}, element.properties);
        element.properties.ref?.(element.node);
    }
    return element.node;
}

function patch(old, element, inSvg) {
    element.node = old.node;
    if (element.text !== undefined) {
        if (old.text !== element.text) element.node.data = element.text;
    } else if (element.make) {
        element.live = old.live;
        element.live.update(element.properties);
    } else {
        const svg = inSvg || element.tag === 'svg';
        patchChildren(element.node, old.children, element.children, svg);
        patchProperties(element.node, old.properties, element.properties);
    }
}

const isSame = (a, b) =>
    a.tag === b.tag && a.key === b.key && a.make === b.make && (a.text === undefined) === (b.text === undefined);

function patchChildren(parent, old, updated, svg) {
    const keyed = new Map();
    for (const element of old) if (element.key !== undefined) keyed.set(element.key, element);
    const pairs = pair(old, updated, keyed);
    const reused = new Set(pairs);
    // Removed nodes go first, so that the remaining ones need not move: a moved node loses the focus.
    for (const element of old) if (!reused.has(element)) drop(element);
    let next = parent.firstChild;
    updated.forEach((element, at) => {
        const before = pairs[at];
        if (before) patch(before, element, svg);
        else create(element, svg);
        if (element.node === next) next = next.nextSibling;
        else parent.insertBefore(element.node, next);
    });
}

/** Finds the old element for each wanted one: by key, or the next one of the same kind without a key. */
function pair(old, updated, keyed) {
    let at = 0;
    return updated.map((element) => {
        if (element.key !== undefined) {
            const found = keyed.get(element.key);
            return found && isSame(found, element) ? found : undefined;
        }
        for (let ahead = at; ahead < old.length; ahead += 1) {
            if (old[ahead].key === undefined && isSame(old[ahead], element)) {
                at = ahead + 1;
                return old[ahead];
            }
        }
        return undefined;
    });
}

function drop(element) {
    close(element);
    element.node.remove();
}

function close(element) {
    element.live?.close?.();
    element.children?.forEach(close);
}

function patchProperties(node, old, updated) {
    for (const name of Object.keys(old)) if (!(name in updated)) set(node, name, null, old[name]);
    for (const [name, value] of Object.entries(updated)) if (old[name] !== value) set(node, name, value, old[name]);
}

function set(node, name, value, before) {
    if (name === 'ref') return;
    if (name === 'on') return listen(node, value ?? {}, before ?? {});
    if (PROPERTIES.has(name)) {
        node[name] = value ?? (name === 'value' ? '' : false);
        return;
    }
    if (/^(on|style$|srcdoc$)/i.test(name)) throw new Error(`the attribute ${name} is not for elements made here`);
    if (/href$/.test(name) && value && !/^(#|\/(?!\/)|blob:)/.test(value)) throw new Error(`no link to ${value}`);
    const text = Array.isArray(value) ? value.filter(Boolean).join(' ') : value;
    if (text === null || text === undefined || text === false) node.removeAttribute(name);
    else node.setAttribute(name, text === true ? '' : String(text));
}

const listeners = new WeakMap();

/** Registers one listener per event type. The called function can change with each patch. */
function listen(node, updated, before) {
    listeners.set(node, updated);
    for (const type of Object.keys(updated)) {
        if (!(type in before)) node.addEventListener(type, dispatch);
    }
    for (const type of Object.keys(before)) {
        if (!(type in updated)) node.removeEventListener(type, dispatch);
    }
}

function dispatch(event) {
    return listeners.get(event.currentTarget)?.[event.type]?.(event);
}
