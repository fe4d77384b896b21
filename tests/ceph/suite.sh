#!/bin/bash
# Runs failover.py on three hosts, and Ceph beside them on this machine. Needs root.
#   suite.sh rig|lab FOLDER-OF-PROGRAMS FOLDER-OF-IMAGES WORK-FOLDER      `images.sh build` makes the images
# shellcheck source-path=SCRIPTDIR/..
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
source=${here%/tests/ceph}
place=$1 programs=$2 images=$3 work=$4
tools=$source/target/programs ceph=$work/ceph
. "$source/tests/debian-packages.sh"

# The hosts link these files into their /usr. dpkg would take minutes in the rig.
unpack_client() {
    download_packages "$tools/blixard-rig" "$work/packages" ceph-common
    rm -rf "$work/client"
    for package in "$work"/packages/var/cache/apt/archives/*.deb; do dpkg-deb -x "$package" "$work/client"; done
}

# An emulated host would take long for the whole image, and its guest for initdb. So this image has only the
# server, its libraries and an empty database.
shrink_postgres() {
    local whole=$work/bundle/rootfs small=$work/small bin=/usr/lib/postgresql/15/bin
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
        chroot "$whole" ldd $bin/postgres /usr/bin/setpriv | grep -oE '\s/\S+'
        echo $bin/postgres /usr/bin/setpriv /usr/share/postgresql/15/timezonesets /usr/share/zoneinfo/Etc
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
}

# Shows the hosts' output. A line such as `ceph: pause mon` is a request to this machine.
follow() {
    local line
    while IFS= read -r line; do
        printf '%s\n' "$line"
        if [[ $line =~ ^ceph:\ (pause|resume)\ mon$ ]]; then
            sh "$here/cluster.sh" "${BASH_REMATCH[1]}" "$ceph" mon
        fi
    done
}

# start_ceph ADDRESS [COMMAND THAT ENTERS A NAMESPACE]...
start_ceph() {
    OWNER=$$ "${@:2}" sh "$here/cluster.sh" start "$ceph" "$1"
    cp "$ceph/ceph.client.blixard.keyring" "$work/"
    sed -n '/^\[global\]\|^fsid\|^mon host/p' "$ceph/ceph.conf" >"$work/ceph.conf"
}

shares=(--hosts 3 --share "$source:/opt/source:ro" --share "$work:/opt/work:ro")
play="ROUNDS=${ROUNDS:-20} FAULTS='${FAULTS:-}' LEASE=${LEASE:-} sh tests/ceph/hosts.sh $place"
limit=$((3600 + 900 * ${ROUNDS:-20}))

if [ -z "${IN_NAMESPACE:-}" ]; then
    unpack_client
    shrink_postgres
    rm -rf "$ceph" "$work/ceph.conf"
    IN_NAMESPACE=1 exec unshare --net bash "$0" "$@"
fi
case $place in
rig)
    # QEMU's NAT leads the hosts to this address.
    ip link set lo up
    ip address add 192.0.2.1/32 dev lo
    start_ceph 192.0.2.1
    # The hosts cache a read-only folder, so a build must not change it during the run.
    rm -rf "$work/programs"
    mkdir "$work/programs"
    cp -a "$programs"/blixard* "$work/programs/"
    "$tools/blixard-rig" run --timeout $limit --cpus "${RIG_CPUS:-1}" --logs "$work/consoles" "${shares[@]}" \
        --share "$work/programs:/opt/blixard:ro" -- "$play" | follow
    ;;
lab)
    "$tools/blixard-lab" --timeout $limit --programs "$programs" --stage loaded "${shares[@]}" -- "$play" \
        > >(follow) &
    lab=$!
    trap 'kill $lab 2>/dev/null || :' EXIT
    # The lab has this address on the bridge between its hosts.
    until grep -qF 10.77.0.254 /proc/$lab/net/fib_trie; do
        kill -0 $lab
        sleep 0.2
    done
    nsenter --target $lab --net ip link set lo up
    start_ceph 10.77.0.254 nsenter --target $lab --net
    wait $lab
    ;;
esac
sh "$here/cluster.sh" stop "$ceph"
rm -r "$ceph/osd"
