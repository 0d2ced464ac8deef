// Modal dialogs. The browser keeps the focus inside, and Escape closes them.

import { build, h, render } from '../core/view.js';
import { makeForm } from './form.js';

let dialogs = 0;

/** The result of an `onSubmit` that has done nothing and returns the user to the form. */
export const KEEP_OPEN = Symbol('keep open');

/**
 * Opens a dialog: `{ title, text?, fields?, submit, isDanger?, isWide?, onSubmit(values) }`. If `onSubmit` fails, it stays open and
 * shows the reason. Returns the result of `onSubmit`, or undefined if the dialog was closed.
 */
export function openDialog({ title, text, fields = [], submit, isDanger, isWide, onSubmit }) {
    dialogs += 1;
    const id = `dialog${dialogs}`;
    const state = { isBusy: false, failure: '', result: undefined };
    const node = build(h('dialog', { class: isWide && 'wide', 'aria-labelledby': `${id}-title` }));
    const draw = () => render(node, view());
    const form = makeForm(fields, draw);

    async function send(event) {
        event.preventDefault();
        if (state.isBusy || !form.check()) return;
        state.isBusy = true;
        state.failure = '';
        draw();
        try {
            const result = await onSubmit(form.values);
            if (result !== KEEP_OPEN) {
                state.result = result ?? true;
                return node.close();
            }
        } catch (error) {
            state.failure = error.status ? `${error.message} (${error.status})` : error.message;
        }
        state.isBusy = false;
        draw();
    }

    function view() {
        return h(
            'form',
            { on: { submit: send }, novalidate: true },
            h('header', {}, h('h2', { id: `${id}-title` }, title)),
            h(
                'div',
                { class: 'body' },
                text && h('div', {}, text),
                form.view(),
                h('div', { role: 'alert', class: state.failure && 'failure', hidden: !state.failure }, state.failure),
            ),
            h(
                'footer',
                {},
                h('button', { class: 'button', type: 'button', on: { click: () => node.close() } }, 'Cancel'),
                h(
                    'button',
                    { class: ['button primary', isDanger && 'danger'], type: 'submit', disabled: state.isBusy },
                    state.isBusy ? 'Working…' : submit,
                ),
            ),
        );
    }

    draw();
    document.body.append(node);
    node.showModal();
    // The focus is on Cancel for destructive actions.
    node.querySelector(
        isDanger && fields.length === 0 ? 'footer button' : '.body input, .body select, .body textarea, footer button',
    )?.focus();
    return new Promise((resolve) => {
        node.addEventListener('close', () => {
            node.remove();
            resolve(state.result);
        });
    });
}

/** Asks for confirmation of a destructive action. */
export const confirm = (title, text, submit, onSubmit) => openDialog({ title, text, submit, isDanger: true, onSubmit });
