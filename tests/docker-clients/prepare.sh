#!/bin/sh
# Installs the clients, and creates the images for run.sh in a folder. It needs root.
#   prepare.sh FOLDER
set -eu
cd "$(dirname "$0")/../.."
mkdir -p "$1"
work=$(realpath "$1")
sh tests/prerequisites.sh registry
cp "$(command -v docker-registry)" "$work"
sh tests/e2b.sh docker
# Later source archives have no tests.
target/e2b/runtime/bin/python -m pip download -q --no-deps --no-binary docker -d "$work" docker==7.0.0
tar -C "$work" --strip-components 1 -xf "$work/docker-7.0.0.tar.gz" docker-7.0.0/tests

root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"
# The tests use this user and this folder of Alpine.
tar -C "$root" -xf target/guest-images/busybox.tar
echo 'postgres:x:70:70::/:/bin/sh' >>"$root/etc/passwd"
mkdir "$root/var/opt"
tar -C "$root" --numeric-owner -cf "$work/alpine.tar" .

# An emulated guest would take minutes for initdb, so the image has the database that Testcontainers asks for.
sh tests/standby-image.sh "$work"
tar -C "$root" -xf "$work/postgres.tar"
bin=$(find "$root/usr/lib/postgresql" -name initdb -printf '/usr/lib/postgresql/%P\n')
bin=${bin%/*}
install -m 666 /dev/null "$root/dev/null"
install -d -m 700 -o 999 -g 999 "$root/pgdata"
echo test >"$root/tmp/password"
as_postgres() { TZ=UTC chroot --userspec 999:999 "$root" "$@" >/dev/null; }
as_postgres "$bin/initdb" -D /pgdata -U test --pwfile /tmp/password -A scram-sha-256 --no-locale -N --wal-segsize=1
echo 'CREATE DATABASE test' | as_postgres "$bin/postgres" --single -D /pgdata postgres
echo 'host all all all scram-sha-256' >>"$root/pgdata/pg_hba.conf"
rm "$root/dev/null" "$root/tmp/password"
mkdir "$root/docker-entrypoint-initdb.d"
cat >"$root/start" <<X
#!/bin/sh -e
for file in /docker-entrypoint-initdb.d/*.sql; do
    [ ! -e "\$file" ] || $bin/postgres --single -D /pgdata -c exit_on_error=on test <"\$file"
done
exec $bin/postgres -D /pgdata -k /tmp -h '*' -c shared_buffers=8MB -c jit=off
X
tar -C "$root" --numeric-owner -cf "$work/postgres.tar" .
sh tests/buildah.sh
