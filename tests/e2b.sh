#!/bin/sh
# Installs E2B's SDKs from their registries in target/e2b, where the hosts of a lab find them, and also
# Docker's clients and the linters for Python. It needs micromamba.
#   e2b.sh pinned|newest|langchain|docker|linters...
set -eu
cd "$(dirname "$0")/.."
tools=$PWD/target/e2b
mkdir -p "$tools"
exec 9<"$tools"
flock 9

# These builds need no library of this machine, so they also run in the lab.
runtime="python=3.15 pip nodejs=26"
if [ "$(cat "$tools/installed" 2>/dev/null)" != "$runtime" ]; then
    # Compiled packages work with only one version of Python.
    rm -rf "${tools:?}"/*
    # shellcheck disable=SC2086 # a list of words
    micromamba create -q -y -p "$tools/runtime" -c conda-forge $runtime
    echo "$runtime" >"$tools/installed"
fi
PATH=$tools/runtime/bin:$PATH

# install NAME "PYTHON PACKAGES" "NPM PACKAGES"
install() {
    [ "$1" != newest ] && [ "$(cat "$tools/$1/installed" 2>/dev/null)" = "$*" ] && return
    rm -rf "${tools:?}/$1"
    mkdir "$tools/$1"
    # shellcheck disable=SC2086 # lists of words
    python -m pip install -q --root-user-action ignore --target "$tools/$1/python" $2
    # shellcheck disable=SC2086
    [ -z "$3" ] || npm install --prefix "$tools/$1" --loglevel=error --no-audit --no-fund --ignore-scripts $3
    echo "$*" >"$tools/$1/installed"
}

for name; do
    case $name in
    pinned) install pinned "e2b==2.68.1 pytest==9.2.0" e2b@2.68.0 ;;
    newest) install newest "e2b pytest" e2b ;;
    langchain) install langchain "langchain-tests==1.1.9 langchain-e2b==0.0.6" "" ;;
    docker)
        install docker "docker==7.2.0 testcontainers==4.16.0 pytest==9.2.0 pytest-timeout paramiko websocket-client pg8000" \
            "@testcontainers/postgresql@12.2.4 pg"
        ;;
    linters) install linters "flake8==7.5.0 mypy==2.5.0" "" ;;
    *) echo "usage: $0 pinned|newest|langchain|docker|linters..." >&2 && exit 2 ;;
    esac
done
