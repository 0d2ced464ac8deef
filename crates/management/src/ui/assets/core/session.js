// The login session. Credentials are stored in the sessionStorage of this tab, never in an address, a cookie or
// localStorage.

import { get } from './api.js';

const KEY = 'warren.authorization';

let user = null;

/** Returns the value of the Authorization header; null without a login. */
export function authorization() {
    try {
        return sessionStorage.getItem(KEY);
    } catch {
        return fallback;
    }
}

// If storage is disabled, the login ends when the page is reloaded.
let fallback = null;

function store(value) {
    fallback = value;
    try {
        if (value) sessionStorage.setItem(KEY, value);
        else sessionStorage.removeItem(KEY);
    } catch {
        // storage is disabled, see above
    }
}

export const basic = (user, password) => {
    const bytes = new TextEncoder().encode(`${user}:${password}`);
    return `Basic ${btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(''))}`;
};

export const bearer = (token) => `Bearer ${token.trim()}`;

/** Verifies credentials and stores them if they are valid. */
export async function logIn(credentials) {
    user = await get('whoami', undefined, { as: credentials });
    store(credentials);
}

/** Resumes the session of this tab after a reload; returns false without a session. */
export async function resume() {
    if (!authorization()) return false;
    user = await get('whoami');
    return true;
}

export function logOut() {
    user = null;
    store(null);
}

export const userName = () => user?.name ?? '';

function tags() {
    const list = user?.tags ?? [];
    return Array.isArray(list)
        ? list
        : String(list)
              .split(',')
              .map((tag) => tag.trim());
}

/** The tags that include the permissions of each tag. */
const INCLUDED_IN = {
    administrator: ['administrator'],
    monitoring: ['monitoring', 'administrator'],
    policymaker: ['policymaker', 'administrator'],
    management: ['management', 'policymaker', 'monitoring', 'administrator'],
};

export const may = (tag) => !tag || tags().some((own) => INCLUDED_IN[tag].includes(own));

export const tagNames = () => tags();
