#!/bin/bash
# Creates WORK-FOLDER/database.tar. An emulated host would take long for the whole image of PostgreSQL, and its
# guest for initdb. So this image has only the server, psql, their libraries and an empty database.
#   small-postgres.sh FOLDER-OF-IMAGES WORK-FOLDER      `images.sh build` makes the images
set -euo pipefail
source=$(cd "$(dirname "$0")/.." && pwd) images=$1 work=$2
whole=$work/bundle/rootfs small=$work/small bin=/usr/lib/postgresql/15/bin
rm -rf "$work/bundle" "$small"
umoci unpack --image "$images/postgres:latest" "$work/bundle"
install -m 666 /dev/null "$whole/dev/null"
chroot "$whole" install -d -o postgres -g postgres /seed
chroot --userspec postgres "$whole" $bin/initdb -D /seed -N -A trust --no-locale --wal-segsize=1 >/dev/null
echo "host all all all trust" >>"$whole/seed/pg_hba.conf"
printf '%s\n' "listen_addresses = '*'" "unix_socket_directories = ''" "shared_buffers = 8MB" \
    "max_connections = 20" "autovacuum = off" "jit = off" "recovery_init_sync_method = syncfs" \
    >>"$whole/seed/postgresql.conf"
rm -r "$whole"/seed/base/{1,4} # the templates for new databases
mkdir -p "$small${bin%/bin}/lib"
tar -C "$small" -xf "$source/target/guest-images/busybox.tar"
{
    chroot "$whole" ldd $bin/postgres $bin/psql /usr/bin/setpriv | grep -oE '\s/\S+'
    echo $bin/postgres $bin/psql /usr/bin/setpriv /usr/share/postgresql/15/timezonesets /usr/share/zoneinfo/Etc
    echo /seed /etc/passwd /etc/group
} | xargs -n 1 | sort -u | chroot "$whole" tar -h --hard-dereference -cT - 2>/dev/null |
    tar -C "$small" -x --keep-directory-symlink --numeric-owner
install /dev/stdin "$small/start" <<X
#!/bin/sh -e
[ -e /data/db ] || { cp -a /seed /data/db; sync; }
rm -f /data/db/postmaster.pid
exec /usr/bin/setpriv --reuid postgres --regid postgres --clear-groups $bin/postgres -D /data/db
X
tar -C "$small" --numeric-owner -cf "$work/database.tar" .
rm -rf "$work/bundle" "$small"
