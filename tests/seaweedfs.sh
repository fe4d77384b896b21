#!/bin/sh
# Installs the S3 server for the tests of backups, in target/seaweedfs. Debian has no package of one.
set -eu
cd "$(dirname "$0")/.."
version=4.18 tools=$PWD/target/seaweedfs
if ! ls "$tools/conda-meta/seaweedfs-$version"-* >/dev/null 2>&1 && command -v micromamba >/dev/null; then
    micromamba create -q -y -p "$tools" -c conda-forge "seaweedfs=$version"
fi
