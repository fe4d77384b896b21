#!/bin/sh
# Tests the web console with Chromium, against three hosts in the lab. Needs root, and the programs of
# prepare.sh.
#   console.sh [ARGUMENT OF playwright test]...      SCREENSHOTS=FOLDER keeps a picture of each view
set -eu
cd "$(dirname "$0")/.."
. tests/processes.sh
sh tests/prerequisites.sh console browser
[ -n "$(find cluster/ui/node_modules -prune -newer cluster/ui/package-lock.json 2>/dev/null)" ] ||
    npm --prefix cluster/ui ci --loglevel=error --no-audit --no-fund

rm -rf target/console-backups
install -d -m 777 target/console-backups
in_background target/programs/blixard-lab --hosts 3 --timeout 1800 --share "$PWD/target/console-backups:/mnt/nas" -- \
    'echo hosts are ready; sleep infinity'
until grep -q 'hosts are ready' "$background_log"; do
    kill -0 "$background" 2>/dev/null || { cat "$background_log" >&2; exit 1; }
    sleep 0.2
done
# The tests enter the hosts through these processes.
HOST_PIDS=$(for pid in $(descendants "$background"); do
    if grep -qsE '^NSpid:.*\s1$' "/proc/$pid/status" && grep -qs systemd "/proc/$pid/comm"; then
        echo "$(nsenter -t "$pid" -u uname -n) $pid"
    fi
done | sort | cut -d ' ' -f 2 | xargs)
export HOST_PIDS

# In the network of the first host, the browser reaches the nodes and nothing else.
cd cluster/ui
nsenter -t "${HOST_PIDS%% *}" -n npx --no playwright test "$@"
