// Copies text to the clipboard.

import { done, failed } from './toast.js';

/** Copies the text of an element. The newer clipboard interface is not available on pages without HTTPS. */
export function copyText(element) {
    getSelection().selectAllChildren(element);
    if (document.execCommand('copy')) done('Copied');
    else failed('Copying', 'the browser denied access to the clipboard; copy the selected text yourself');
}
