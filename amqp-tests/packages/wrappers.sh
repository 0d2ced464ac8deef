#!/usr/bin/env bash
# Installs the wheel and the npm package in the folder $1, and runs their examples. Needs Python and npm, on Linux or macOS.
set -euo pipefail
packages=$(cd "$1" && pwd)
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
# Not in /tmp, which may forbid programs.
project=$(mktemp -d /var/tmp/warren.XXXXXX)
trap 'rm -rf "$project"' EXIT
unset WARREN_BIN

python3 -m venv "$project/python"
"$project/python/bin/pip" install --quiet --disable-pip-version-check --no-index "$packages"/*.whl
amqp-tests/packages/restart.sh "$project/python/bin/warren"
"$project/python/bin/pip" install --quiet --disable-pip-version-check --constraint amqp-tests/python/requirements.txt \
    pika pytest pytest-timeout
cp examples/python/test_unpaid_order.py amqp-tests/packages/test_wrappers.py examples/node/{*.test.js,package*.json} "$project"
cd "$project"
npm install --silent --no-audit "$packages"/warren-broker-*.tgz
node --test unpaid-order.test.js
python/bin/pytest -q -W error::DeprecationWarning --timeout 120 test_*.py
