#!/bin/sh
# Installs E2B's SDKs from their registries in target/e2b, where the hosts of a lab find them. It needs micromamba.
#   e2b.sh pinned|newest|langchain...
set -eu
cd "$(dirname "$0")/.."
tools=$PWD/target/e2b
mkdir -p "$tools"
exec 9<"$tools"
flock 9

# These builds need no library of this machine, so they also run in the lab.
[ -x "$tools/runtime/bin/node" ] || micromamba create -q -y -p "$tools/runtime" -c conda-forge python=3.13 pip nodejs=24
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
    pinned) install pinned "e2b==2.68.0 pytest" "e2b@2.52.0 @types/node@24" ;;
    newest) install newest "e2b pytest" e2b ;;
    langchain) install langchain "langchain-tests==1.1.9 langchain-e2b==0.0.6" "" ;;
    *) echo "usage: $0 pinned|newest|langchain..." >&2 && exit 2 ;;
    esac
done
