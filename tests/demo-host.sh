#!/bin/sh
# Runs the demo's commands with a temporary node on this host. The services write to a file, whose end is
# shown if the demo fails.
#   demo-host.sh FOLDER-OF-PROGRAMS FOLDER-OF-IMAGES FOLDER-FOR-LOGS
set -eu
folder=$(mktemp -d /var/tmp/blixard-demo.XXXXXX) log=$3/services.log
trap 'rm -rf "$folder"' EXIT
trap 'exit 130' INT
trap 'exit 143' TERM
chmod 755 "$folder"
export PATH="$1:$PATH" IMAGES="$2" BLIXARD_STATE="$folder/state"
# The demo starts one VM. A template would only help a second one, and its boot would slow down the first.
export BLIXARD_AGENT_TEMPLATES=0
# An emulated host boots a small guest faster.
export BLIXARD_NODE_SMALL_DEFAULTS=true
blixard dev --no-kernel --state "$folder/state" --run "$folder/run" -- sh "${0%/*}/demo-inside.sh" 2>"$log" || {
    printf '\nthe last lines of the services:\n%s\n' "$(tail -n 30 "$log")" >&2
    exit 1
}
