#!/bin/sh
# Runs `blixard bench density` on a machine whose KVM cannot run Linux. Node, agent and netd are real, and have
# their own namespaces. Needs root.
#   density.sh FOLDER-OF-PROGRAMS VMM [OPTION OF blixard bench density]...
# With `blixard-vmm` as VMM, small guests run. Without KVM, use the stand-in of tests/data: it has no guests.
# shellcheck source-path=SCRIPTDIR
set -eu
vmm=${2##*/}
# A small guest never reports that it is ready, so it would hold up the start queue.
[ "$vmm" != blixard-vmm ] || export BLIXARD_AGENT_PARALLEL_STARTS=0
. "$(dirname "$0")/stand-in-host.sh"
if [ "$vmm" = blixard-vmm ]; then
    blixard bench density --guests small "$@"
else
    blixard bench density --guests linux --image stand-in --command sync -m 32M \
        --note "No guests ran: the VMM is a stand-in." "$@"
fi
