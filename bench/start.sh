#!/bin/sh
# Runs `blixard-bench start` with a node, an agent and netd in their own namespaces. Needs root and /dev/kvm.
#   start.sh FOLDER-OF-PROGRAMS VMM [OPTION OF blixard-bench start]...
# shellcheck source-path=SCRIPTDIR
set -eu
# A small guest never reports that it is ready, so it would hold up the start queue.
export BLIXARD_AGENT_PARALLEL_STARTS=0
. "$(dirname "$0")/stand-in-host.sh"
blixard-bench start "$@"
