#!/bin/sh
# Creates target/guest-images/postgres.tar, unless it exists: busybox with this machine's PostgreSQL, and an
# entry point `/start` that takes the steps of the official image.
set -eu
cd "$(dirname "$0")/.."
folder=$PWD/target/guest-images
exec 9<tests/postgres.sh
flock 9
[ ! -e "$folder/postgres.tar" ] || exit 0
sh tests/prerequisites.sh postgres
bin=$(find /usr/lib/postgresql -name initdb -printf '%h\n' | sort | tail -n 1)
version=$(basename "${bin%/bin}")
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"
tar -C "$root" -xf "$folder/busybox.tar"
set -- "$bin/postgres" "$bin/initdb" "$bin/psql" "${bin%/bin}/lib/plpgsql.so" "${bin%/bin}/lib/dict_snowball.so"
{
    ldd "$@" | grep -oE '\s/\S+'
    echo "$@" "/usr/share/postgresql/$version" /usr/share/zoneinfo/Etc /usr/share/zoneinfo/UTC
} | xargs -n 1 | sort -u | tar -h --hard-dereference --exclude man -cT - 2>/dev/null |
    tar -C "$root" -x --keep-directory-symlink
echo 'postgres:x:999:999::/:/bin/sh' >>"$root/etc/passwd"
echo 'postgres:x:999:' >>"$root/etc/group"
ln -s "$bin/psql" "$root/bin/psql"
cat >"$root/start" <<X
#!/bin/sh -e
if [ "\$(id -u)" = 0 ]; then
    chmod 700 /pgdata
    find /pgdata ! -user postgres -exec chown postgres {} +
    exec su postgres -c 'exec /start'
fi
[ -s /pgdata/PG_VERSION ] || TZ=UTC $bin/initdb -D /pgdata -A trust --no-locale --no-sync --wal-segsize=1
exec $bin/postgres -D /pgdata -k /tmp -c shared_buffers=8MB -c jit=off
X
chmod 755 "$root/start"
tar -C "$root" --numeric-owner -cf "$folder/postgres.tar.new" .
mv "$folder/postgres.tar.new" "$folder/postgres.tar"
