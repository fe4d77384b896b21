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
limit=$((5400 + 900 * ${ROUNDS:-20}))

if [ -z "${IN_NAMESPACE:-}" ]; then
    unpack_client
    bash "$source/tests/small-postgres.sh" "$images" "$work"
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
