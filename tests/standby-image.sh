#!/bin/sh
# Creates FOLDER/postgres.tar for standby-database.sh: the image of postgres.sh, with pgbench and pg_amcheck.
#   standby-image.sh FOLDER
set -eu
here=$(cd "$(dirname "$0")" && pwd)
sh "$here/postgres.sh"
bin=$(find /usr/lib/postgresql -name initdb -printf '%h\n' | sort | tail -n 1)
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"
tar -C "$root" -xf "$here/../target/guest-images/postgres.tar"
for program in pgbench pg_amcheck pg_isready; do cp "$bin/$program" "$root/bin/"; done
cp "${bin%/bin}/lib/amcheck.so" "$root${bin%/bin}/lib/"
mkdir -p "$1"
tar -C "$root" --numeric-owner -cf "$1/postgres.tar" .
