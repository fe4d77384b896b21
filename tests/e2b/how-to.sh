#!/bin/sh
# Runs the first commands of the how-to on a host of a lab, as a user without privileges where it has no sudo.
# Only the address and the image differ, because a lab has no registry.
set -eu
[ -e /etc/rig/segment ] || { echo "this runs only on a host of a lab" >&2 && exit 2; }

tools=/opt/source/target/e2b
export PATH="$tools/runtime/bin:$PATH" PYTHONPATH="$tools/pinned/python" PYTHONDONTWRITEBYTECODE=1
install -d -o 1000 /home/user
work=$(mktemp -d)
awk '/^```/ { blocks++; next } blocks == 1' /opt/source/docs/how-to/run-sandboxes.md >"$work/lines"
[ "$(wc -l <"$work/lines")" = 5 ]
sed -E 's/192\.0\.2\.1/10.0.2.15/; s/"alpine"/"busybox"/; s/sudo //
    s/^(blixard --host|python3)/HOME=\/home\/user setpriv --reuid 1000 --regid 1000 --clear-groups \1/' "$work/lines" >"$work/script"
# shellcheck disable=SC2016 # the script expands it
echo 'kill $!' >>"$work/script"
sh -e "$work/script" >"$work/log" 2>&1 || :
cat "$work/log"
grep -q '^Linux sandbox-' "$work/log"
