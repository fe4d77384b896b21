#!/bin/sh
# Measures the time from `Sandbox.create` to the result of a first command, in turns with `blixard run`.
# It runs on a host of the lab, after `sh tests/e2b.sh pinned`. RUNS=N sets the number of samples.
set -eu
sdk=pinned
# shellcheck source=tests/e2b/gateway.sh
. /opt/source/tests/e2b/gateway.sh
python /opt/source/bench/sandboxes.py first-command "${RUNS:-15}"
