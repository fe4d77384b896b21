#!/bin/sh
# Runs `blixard bench density` on a machine without KVM. Node, agent and netd are real, and have their own
# namespaces. The VMM is the stand-in of tests/data, so there are no guests. Needs root.
#   density.sh FOLDER-OF-PROGRAMS STAND-IN [OPTION OF blixard bench density]...
# shellcheck source-path=SCRIPTDIR
set -eu
. "$(dirname "$0")/stand-in-host.sh"
blixard bench density --guests linux --image stand-in --command sync -m 32M \
    --note "No guests ran: the VMM is a stand-in." "$@"
