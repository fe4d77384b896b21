#!/bin/sh
# Times commands, endpoints and SDK calls with many things, and compose with 20 services. Needs root.
#   many.sh FOLDER-OF-PROGRAMS STAND-IN [OPTION...]      the options are those of `blixard-bench many`
# shellcheck source-path=SCRIPTDIR
set -eu
. "$(dirname "$0")/stand-in-host.sh"
blixard-bench many --work "${work:?}/many" --stand-in "$BLIXARD_HOST" "$@"
