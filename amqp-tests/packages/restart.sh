#!/usr/bin/env bash
# Checks that the program $1 starts, and that a confirmed message survives `kill -9`. For systems on which the other
# tests do not run, so it uses nothing that macOS lacks.
set -euo pipefail
program=$1
data=$(mktemp -d /tmp/warren.XXXXXX)
broker=
trap '[ -z "$broker" ] || kill -9 "$broker"; rm -rf "$data"' EXIT

warren() { "$program" "$@" --data-dir "$data"; }

start() {
    "$program" server --data-dir "$data" --bind 127.0.0.1:0 --management-bind off --metrics-bind off --log warn &
    broker=$!
    for _ in $(seq 300); do
        ! warren status &>/dev/null || return 0
        sleep 0.2
    done
    warren status
}

start
warren declare queue kept
warren publish '' kept 'still here' --property delivery_mode=2
kill -9 "$broker"
wait "$broker" || true
start
warren get kept | grep 'still here'
