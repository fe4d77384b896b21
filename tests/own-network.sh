#!/bin/sh
# Runs a command in a network that has only its own loopback interface, so every port is free.
#   own-network.sh COMMAND...
#
# If this machine allows no such network, the command uses the machine's. With BLIXARD_TESTS_STRICT=1 it fails.
set -eu
# shellcheck disable=SC2016 # the inner shell expands these
loopback='PATH=$PATH:/usr/sbin:/sbin ip link set lo up'

# Other users than root need a user namespace. They keep their id, and lose its capabilities again.
if [ "$(id -u)" = 0 ]; then
    options=--net drop=
else
    options="--net --map-current-user --keep-caps" drop="setpriv --inh-caps=-all --ambient-caps=-all"
fi
# shellcheck disable=SC2086 # a list of words
if refusal=$(unshare $options sh -c "$loopback" 2>&1); then
    exec unshare $options sh -c "$loopback && exec $drop \"\$@\"" sh "$@"
fi

echo "cannot create a network, so a port that is in use on this machine can cause a failure: $refusal" >&2
[ "${BLIXARD_TESTS_STRICT:-}" != 1 ] || exit 3
exec "$@"
