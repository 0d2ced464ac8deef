// Calls the HTTP API with the credentials of the session. Error responses are thrown with the request and the reason.

import { authorization } from './session.js';

/** Timeout for GET requests. Changes have no timeout, because they would continue after it. */
const RESPONSE_TIMEOUT_MS = 20000;

let respondedAtMs = Date.now();

/** The time of the last response on the broker's clock, rounded up to a second. The browser's clock may differ. */
export const brokerTimeMs = () => respondedAtMs;

export class ApiError extends Error {
    constructor(status, reason, request, isLoginLost = false) {
        super(reason);
        this.status = status;
        this.request = request;
        this.isLoginLost = isLoginLost;
    }
}

/** `path('queues', '/', 'a b')` is `queues/%2F/a%20b`. */
export const path = (...segments) => segments.map(escaped).join('/');

/** Browsers remove these segments from an address, even if escaped, so the request would address another object. */
function escaped(segment) {
    if (segment === '.' || segment === '..')
        throw new Error(`browsers cannot send requests for the name “${segment}”; use the command line instead`);
    return encodeURIComponent(segment);
}

export const get = (endpoint, parameters, options) => call('GET', endpoint, { parameters, ...options });
export const put = (endpoint, body, options) => call('PUT', endpoint, { body: body ?? {}, ...options });
export const post = (endpoint, body, options) => call('POST', endpoint, { body: body ?? {}, ...options });
export const patch = (endpoint, body, options) => call('PATCH', endpoint, { body, ...options });
export const remove = (endpoint, options) => call('DELETE', endpoint, options);

/** Combines the signal of the caller with a timeout. */
const withTimeout = (signal, timeoutMs) => AbortSignal.any([signal, AbortSignal.timeout(timeoutMs)].filter(Boolean));

async function call(
    method,
    endpoint,
    { parameters, body, headers, signal, timeoutMs = RESPONSE_TIMEOUT_MS, as = authorization() } = {},
) {
    const query = new URLSearchParams();
    for (const [name, value] of Object.entries(parameters ?? {})) {
        if (value !== undefined && value !== null && value !== '') query.set(name, value);
    }
    const address = `api/${endpoint}${query.size ? `?${query}` : ''}`;
    const request = `${method} /api/${endpoint}`;
    let response;
    let content;
    try {
        response = await fetch(address, {
            method,
            signal: method === 'GET' ? withTimeout(signal, timeoutMs) : signal,
            // The browser must not show its own login dialog or send saved credentials.
            credentials: 'omit',
            cache: 'no-store',
            headers: {
                ...(as ? { authorization: as } : {}),
                ...(body ? { 'content-type': 'application/json' } : {}),
                ...headers,
            },
            body: body ? JSON.stringify(body) : undefined,
        });
        content = await read(response);
        respondedAtMs = Date.parse(response.headers.get('date')) + 1000 || Date.now();
    } catch (problem) {
        if (problem.name === 'AbortError') throw problem;
        throw new ApiError(0, 'the broker is not responding', request);
    }
    // A user without permission also gets a 401, but without the request to log in.
    const isLoginLost = response.status === 401 && response.headers.has('www-authenticate');
    if (!response.ok) throw new ApiError(response.status, reason(response, content), request, isLoginLost);
    return content;
}

async function read(response) {
    const text = await response.text();
    if (text === '') return null;
    try {
        return JSON.parse(text);
    } catch {
        return text;
    }
}

function reason(response, content) {
    const detail = typeof content === 'object' && content !== null ? (content.reason ?? content.error) : content;
    const text = typeof detail === 'string' ? detail : detail ? JSON.stringify(detail) : '';
    if (text && text !== 'Not Found' && text.length < 2000) {
        return content.hint ? `${text.trim()}; ${content.hint}` : text.trim();
    }
    return { 401: 'not authorised', 403: 'not allowed', 404: 'object not found' }[response.status] ?? `status ${response.status}`;
}
