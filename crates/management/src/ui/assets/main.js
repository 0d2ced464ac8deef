// Entry point: resumes a session or shows the login, then opens the page in the address.

import { h, render } from './core/view.js';
import { applyTheme, remember } from './core/settings.js';
import { resume, logOut } from './core/session.js';
import { startShell, stopShell } from './shell.js';
import { showLogin } from './login.js';

const app = document.getElementById('app');

applyTheme();
start();

async function start() {
    try {
        if (await resume()) return enter();
    } catch (error) {
        if (error.status !== 401) return unreachable(error);
        return leave('Your session is no longer valid. Please log in again.');
    }
    showLogin(app, enter);
}

function enter() {
    startShell(app, leave);
}

/** Returns to the login after a logout, or when the broker rejects the credentials. */
function leave(note) {
    stopShell();
    logOut();
    // The next user may have no access to the selected virtual host.
    remember({ vhost: '' });
    showLogin(app, enter, note);
}

function unreachable(error) {
    render(
        app,
        h(
            'main',
            { class: 'login' },
            h(
                'div',
                { class: 'card' },
                h('h1', {}, 'The broker is not responding'),
                h('p', { class: 'sub' }, error.message),
                h('p', {}, h('button', { class: 'button primary', type: 'button', on: { click: start } }, 'Try again')),
            ),
        ),
    );
}
