# shellcheck shell=sh
# To be sourced in the root of the source tree.

# Prints nextest's filter for the tests in slow.txt.
slow_tests() { sed -n 's/^[^#].*/test(=&)/p' tests/slow.txt | paste -s -d '|' -; }
