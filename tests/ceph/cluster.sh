#!/bin/sh
# A Ceph cluster with authentication, for tests: one monitor, one manager and one OSD on a sparse file.
#   cluster.sh start FOLDER ADDRESS [POOL...]     the default pool is blixard
#   cluster.sh pause|resume FOLDER mon|osd        without the monitor there is no quorum
#   cluster.sh stop FOLDER
#
# It uses Ceph's usual ports, so start it in a network namespace of your own that has ADDRESS. Clients need
# CEPH_CONF=FOLDER/ceph.conf. The user `blixard` has only the rbd profiles; `admin` may do everything. If OWNER
# is a process id, the cluster ends with that process.
set -eu
[ $# -ge 2 ] || { sed -n '3,5s/^# */usage: /p' "$0" >&2; exit 2; }
action=$1 folder=$(realpath -m "$2")
shift 2
export CEPH_CONF="$folder/ceph.conf"

settings() {
    cat <<X
[global]
fsid = $id
mon host = $monitor
keyring = $folder/ceph.\$name.keyring
run dir = $folder
crash dir = $folder
admin socket =
auth allow insecure global id reclaim = false
osd pool default size = 1
osd pool default pg autoscale mode = off
mon warn on pool no redundancy = false
mon data avail crit = 1
mon data avail warn = 1
[client]
log file =
[mon]
mon data = $folder/mon
log file = $folder/mon.log
mon cluster log file = $folder/cluster.log
paxos propose interval = 0.05
paxos min wait = 0.01
[mgr]
mgr data = $folder/mgr
log file = $folder/mgr.log
public addr = $address
# Only the pools' statistics are needed. Loading the modules would take most of the time of a start.
mgr module path = $folder/mgr
mgr stats period = 1
mgr tick period = 1
[osd]
osd data = $folder/osd
log file = $folder/osd.log
public addr = $address
cluster addr = $address
bluestore block size = 34359738368
osd memory target = 939524096
osd op num shards = 1
osd crush update on start = false
osd class update on start = false
# Newer versions would measure the disk at the start.
osd op queue = wpq
X
}

# key NAME CAPABILITY...: creates a user, which the monitor has from its start.
key() {
    name=$1
    shift
    ceph-authtool -C "$folder/ceph.$name.keyring" --gen-key -n "$name" "$@" >/dev/null
    cat "$folder/ceph.$name.keyring" >>"$folder/keys"
}

# daemon KIND ID
daemon() {
    "ceph-$1" -f -i "$2" </dev/null >>"$folder/$1.log" 2>&1 &
    echo $! >"$folder/$1.pid"
}

start() {
    address=$1
    shift
    [ $# -gt 0 ] || set -- blixard
    mkdir -p "$folder"
    mkdir "$folder/osd" "$folder/mgr"
    trap 'tail -n 20 "$folder"/*.log >&2; stop' EXIT
    if [ -n "${OWNER:-}" ]; then
        # The owner may delete the folder before it ends, so the process ids must be read from open files.
        touch "$folder/mon.pid" "$folder/mgr.pid" "$folder/osd.pid"
        # shellcheck disable=SC2016 # that shell expands them
        sh -c 'tail -f --pid "$1" /dev/null; kill -KILL $(cat <&3) $(cat <&4) $(cat <&5)' - "$OWNER" \
            3<"$folder/mon.pid" 4<"$folder/mgr.pid" 5<"$folder/osd.pid" </dev/null >/dev/null 2>&1 &
    fi
    id=$(cat /proc/sys/kernel/random/uuid) monitor="[v2:$address:3300,v1:$address:6789]"
    settings >"$CEPH_CONF"
    profiles=$(printf 'profile rbd pool=%s, ' "$@")
    key mon. --cap mon 'allow *'
    key client.admin --cap mon 'allow *' --cap osd 'allow *' --cap mgr 'allow *'
    key client.blixard --cap mon 'profile rbd' --cap osd "${profiles%, }" --cap mgr "${profiles%, }"
    key mgr.a --cap mon 'allow profile mgr' --cap osd 'allow *'
    key osd.0 --cap mon 'allow profile osd' --cap mgr 'allow profile osd' --cap osd 'allow *'
    monmaptool --create --fsid "$id" --addv a "$monitor" "$folder/map" >/dev/null
    ceph-mon -i a --mkfs --monmap "$folder/map" --keyring "$folder/keys"
    cp "$folder/ceph.mon..keyring" "$folder/mon/keyring"
    daemon mon a
    ceph-osd -i 0 --mkfs --no-mon-config >>"$folder/osd.log" 2>&1
    # Each start of `ceph` takes long, so one reads all commands.
    {
        echo osd create
        echo osd crush add osd.0 1 host=only root=default
        for pool; do echo "osd pool create $pool 4"; done
    } | timeout 300 ceph >>"$folder/setup.log" 2>&1
    daemon osd 0
    daemon mgr a
    for pool; do timeout 300 rbd pool init "$pool"; done
    # Until the manager has reported, `ceph df` lists no pool, or one without space.
    # shellcheck disable=SC2016 # that shell expands it
    timeout 300 sh -c 'until [ "$(ceph df -f json | grep -o "\"max_avail\":[1-9]" | wc -l)" = "$1" ]; do
        sleep 1; done' - $#
    trap - EXIT
}

stop() {
    for file in "$folder"/*.pid; do
        [ ! -s "$file" ] || kill -KILL "$(cat "$file")" 2>/dev/null || :
        : >"$file"
    done
}

case $action in
start) start "$@" ;;
stop) stop ;;
pause) kill -STOP "$(cat "$folder/$1.pid")" ;;
resume) kill -CONT "$(cat "$folder/$1.pid")" ;;
*) echo "$0: unknown action '$action'; there are: start pause resume stop" >&2; exit 2 ;;
esac
