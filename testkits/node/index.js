// Starts a temporary Warren broker for tests, and controls its clock. index.d.ts describes the functions.
'use strict';

const { spawn } = require('node:child_process');
const http = require('node:http');
const path = require('node:path');

async function start(options = []) {
    const program = process.env.WARREN_BIN || path.join(__dirname, 'warren');
    // Detached, because a signal for the whole group of the test must not kill the broker before it has deleted its
    // directory.
    const child = spawn(program, ['server', '--temporary', ...options], {
        stdio: ['pipe', 'pipe', 'inherit'],
        env: { WARREN_LOGGING__FILTER: 'warn', ...process.env },
        detached: true,
    });
    const ended = new Promise((resolve) => child.once('exit', () => resolve()));
    const line = await new Promise((resolve, reject) => {
        let text = '';
        child.stdout.on('data', (data) => (text += data).includes('\n') && resolve(text));
        child.once('error', reject);
        ended.then(() => reject(new Error('warren did not start; the reason is on standard error')));
    });
    // A test that forgets `stop` still ends, and the broker with it.
    [child, child.stdin, child.stdout].forEach((handle) => handle.unref());

    const { amqp_url: amqpUrl, http_url: httpUrl, pid, ...urls } = JSON.parse(line);
    const { username, password } = new URL(amqpUrl);
    const auth = decodeURIComponent(`${username}:${password}`);
    const send = (method, name, body) => request(`${httpUrl}/api/test/${name}`, { method, auth }, body);
    return {
        amqpUrl,
        httpUrl,
        stompUrl: urls.stomp_url,
        webStompUrl: urls.web_stomp_url,
        mqttUrl: urls.mqtt_url,
        webMqttUrl: urls.web_mqtt_url,
        pid,
        advance: (ms) => send('POST', 'clock', JSON.stringify({ advance_ms: ms })),
        reset: () => send('POST', 'reset'),
        alarm: (resource, on = true) => send(on ? 'PUT' : 'DELETE', `alarms/${resource}`),
        stop: () => {
            child.ref();
            child.stdin.destroy();
            return ended;
        },
    };
}

// Not `fetch`, which tests often replace.
function request(url, options, body) {
    return new Promise((resolve, reject) => {
        const headers = { 'content-type': 'application/json' };
        const sent = http.request(url, { ...options, headers, agent: false }, (response) => {
            let text = '';
            response.on('data', (data) => (text += data)).on('error', reject);
            response.on('end', () => {
                if (response.statusCode < 300) resolve();
                else reject(new Error(`warren refused ${url} with ${response.statusCode}: ${text}`));
            });
        });
        sent.on('error', reject).end(body);
    });
}

module.exports = { start };
