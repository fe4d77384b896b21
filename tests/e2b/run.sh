#!/bin/sh
# Runs the cases on a host of a lab. LONG=1 adds the long ones.
#   run.sh pinned|newest [python OPTION OF PYTEST... | js FILE...]
set -eu
sdk=$1 language=${2:-}
shift $(($# < 2 ? 1 : 2))
# shellcheck source=tests/e2b/gateway.sh
. /opt/source/tests/e2b/gateway.sh

# Node looks for packages beside the files that import them.
work=$(mktemp -d)
cp -r /opt/source/tests/e2b/. "$work"
ln -s "$tools/$sdk/node_modules" "$work/"
SANDBOX_ID=$(python -c 'import e2b; print(e2b.Sandbox.create(timeout=3600, request_timeout=300).sandbox_id)')
export SANDBOX_ID
code=0
if [ "$language" != js ]; then
    (cd "$work/python" && python -m pytest -q --durations=5 --tb=short "$@") || code=1
fi
if [ "$language" != python ]; then
    (cd "$work/js" && node --test --test-isolation=none --test-reporter=spec "$@") || code=1
fi
[ $code = 0 ] || journalctl -q -u blixard-sandbox
exit $code
