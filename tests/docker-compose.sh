#!/bin/sh
# Installs the Docker Compose with which tests compare our reading of compose files, in target/docker-compose.
# Without micromamba, the tests use a `docker-compose` in PATH, which should have the same version.
set -eu
cd "$(dirname "$0")/.."
version=5.5.1 tools=$PWD/target/docker-compose
if ! ls "$tools/conda-meta/docker-compose-$version"-* >/dev/null 2>&1 && command -v micromamba >/dev/null; then
    micromamba create -q -y -p "$tools" -c conda-forge "docker-compose=$version"
fi
