#!/bin/sh
# Checks format, lints and documentation. With cargo-deny it also checks dependencies against deny.toml and
# their security advisories. tests/tests/dependencies.rs checks licences and sources without cargo-deny.
set -eu
cd "$(dirname "$0")/.."
cargo=${CARGO:-cargo}

$cargo fmt --all --check
sh tests/prerequisites.sh check
{
    find . \( -name target -o -name node_modules \) -prune -o -name '*.sh' -print0
    grep -rlIZE --exclude-dir=target --exclude-dir=node_modules --exclude-dir=.git --exclude='*.md' --exclude='*.rs' \
        '^(#!.*[/ ](ba)?sh$|# shellcheck shell=)' .
} | sort -zu | xargs -0 -r shellcheck
sh tests/e2b.sh pinned linters
linter() {
    PYTHONPATH=target/e2b/linters/python:target/e2b/pinned/python PATH=$PWD/target/e2b/runtime/bin:$PATH \
        python -m "$@"
}
mypy() { linter mypy --strict --cache-dir target/mypy "$@"; }
linter flake8 --max-line-length 110 tests/ceph tests/docker tests/docker-clients tests/mesh tests/e2b bench/*.py
# These run with the Python of Debian 12.
mypy --python-version 3.11 tests/ceph tests/docker tests/mesh bench/slow-link.py
for cases in tests/e2b/python tests/e2b/templates bench/sandboxes.py; do mypy $cases; done
# Only a long scenario installs LangChain.
mypy --ignore-missing-imports tests/e2b/langchain
sh tests/manual.sh check
sh tests/prerequisites.sh console
npm --prefix cluster/ui ci --loglevel=error --no-audit --no-fund
npm --prefix cluster/ui run --silent check
npm --prefix cluster/ui exec --no -- tsc --project tests/e2b/js
(cd tests/e2b/js && npm --prefix ../../../cluster/ui exec --no -- biome ci)
npm --prefix cluster/ui run --silent check-dist || { echo "cluster/ui/dist is out of date: npm run build" >&2; exit 1; }
$cargo clippy --workspace --all-targets -- -D warnings
RUSTDOCFLAGS=-Dwarnings $cargo doc --workspace --no-deps

# Compiling cargo-deny takes longer than these checks, so use the build of conda-forge if that is at hand.
# It has no newer version than this one.
PATH=$PATH:$PWD/target/cargo-deny/bin
if ! command -v cargo-deny >/dev/null && command -v micromamba >/dev/null; then
    timeout 120 micromamba create -q -y -p "$PWD/target/cargo-deny" -c conda-forge cargo-deny=0.19 >&2 || :
fi
if ! command -v cargo-deny >/dev/null; then
    echo "skipped: security advisories: cargo-deny is not installed; cargo install --locked cargo-deny"
    exit 0
fi
cargo deny check licenses bans sources
# The database of advisories is on another server than the packages.
if timeout 60 cargo deny fetch db >/dev/null 2>&1; then
    cargo deny check advisories
else
    echo "skipped: security advisories: their database cannot be reached"
fi
