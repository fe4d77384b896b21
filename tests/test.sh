#!/bin/sh
# `make test`: unit and integration tests, and the scenarios in the lab. It ends with a list of what this
# machine or this user cannot run. With BLIXARD_TESTS_STRICT=1, each such test fails instead.
#   test.sh [unit]      `unit` runs no scenarios
set -eu
cd "$(dirname "$0")/.."
BLIXARD_LEFT_OUT=$(mktemp)
export BLIXARD_LEFT_OUT
trap 'rm -f "$BLIXARD_LEFT_OUT"' EXIT
trap 'exit 130' INT TERM

. tests/processes.sh
. tests/slow.sh
sh tests/prepare.sh "$@"
selected="not binary(guests) and not ($(slow_tests))" code=0
[ "${1:-}" != unit ] || selected="$selected and not binary(scenarios)"

sh tests/nextest.sh --workspace --tests -E "$selected" || code=1
# CI cannot install KVM or its features. The suite `small-guests` runs these tests in the rig.
BLIXARD_TESTS_STRICT=0 sh tests/nextest.sh --workspace --test guests --test-threads 2 || code=1

# shellcheck disable=SC2317 # in_background calls it
versions() {
    if [ "${BLIXARD_TESTS_STRICT:-}" = 1 ] || { has_namespaces && command -v apt-get >/dev/null; }; then
        # The tests above have used the programs of this machine's suite.
        TESTED_SUITE=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release) sh tests/versions.sh
    else
        printf 'needs apt, and root with namespaces\ttests/versions.sh\n' >>"$BLIXARD_LEFT_OUT"
    fi
}
console() {
    if [ "${BLIXARD_TESTS_STRICT:-}" = 1 ] || { has_namespaces && sh tests/prerequisites.sh console browser rig; }; then
        sh tests/console.sh
    else
        printf 'needs Node.js 26, Chromium and the lab\ttests/console.sh\n' >>"$BLIXARD_LEFT_OUT"
    fi
}
# Both wait for much of their time. The subshell keeps the traps of this script.
(
    in_background versions
    [ "${1:-}" = unit ] || console || code=1
    await_background && exit $code
) || code=1

sort -u "$BLIXARD_LEFT_OUT" >target/left-out.txt
if [ -s target/left-out.txt ]; then
    printf '\nThese tests were left out. target/left-out.txt has their names.\n'
    cut -f 1 target/left-out.txt | uniq -c
fi
exit $code
