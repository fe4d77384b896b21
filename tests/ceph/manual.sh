#!/bin/sh
# Runs the commands of docs/how-to/ceph.md on three hosts of the lab, and then cuts off one of them.
#   manual.sh FOLDER-OF-PACKAGES
#
# The lab has no device mapper and no module rbd. So a function replaces ceph-volume, and krbd.py the module.
# shellcheck source-path=SCRIPTDIR/..
set -eu
tests=$(cd "$(dirname "$0")/.." && pwd)
folder=$(mktemp -d)
. "$tests/commands.sh"

# Ceph's "long form" of adding an OSD, on a file.
cat >"$folder/ceph-volume" <<'X'
#!/bin/sh -e
uuid=$(cat /proc/sys/kernel/random/uuid) secret=$(ceph-authtool --gen-print-key)
id=$(echo "{\"cephx_secret\": \"$secret\"}" |
    ceph osd new "$uuid" -i - -n client.bootstrap-osd -k /var/lib/ceph/bootstrap-osd/ceph.keyring)
data=/var/lib/ceph/osd/ceph-$id
mkdir "$data"
ceph-authtool --create-keyring "$data/keyring" --name "osd.$id" --add-key "$secret"
# Otherwise the OSD would first measure its disk.
ceph config set osd osd_mclock_skip_benchmark true
ceph-osd -i "$id" --mkfs --osd-uuid "$uuid" --bluestore-block-size 6G 2>/var/log/mkfs.log
chown -R ceph:ceph "$data"
systemctl start "ceph-osd@$id"
X

for host in rig0 rig1 rig2; do
    try ssh $host "install /dev/stdin /usr/local/sbin/ceph-volume && sh $tests/ceph/stand-in.sh" <"$folder/ceph-volume"
done

# Each block becomes a file. Its first line says where it runs.
sed -e 's/192\.0\.2\./10.77.0./g; s/in b c;/in rig1 rig2;/; s/in a b c;/in rig0 rig1 rig2;/' \
    -e "s|^apt-get install .*|DEBIAN_FRONTEND=noninteractive apt-get -qq install $1/*.deb >/tmp/installed 2>\&1|" \
    "$tests/../docs/how-to/ceph.md" |
    awk -v to="$folder/block" '/^```/ { inside = !inside; n++; next } inside { print >(to (100 + n)) }'
for block in "$folder"/block*; do
    case $(head -n 1 "$block") in
    '# On each host'*) hosts="rig0 rig1 rig2" ;;
    '# On a') hosts=rig0 ;;
    *) fail "this block does not say where it runs: $(cat "$block")" ;;
    esac
    cat "$block"
    step "on $hosts"
    jobs=""
    for host in $hosts; do
        timeout 900 ssh -n "$host" "set -e; $(cat "$block")" &
        jobs="$jobs $!"
    done
    for job in $jobs; do wait "$job" || fail "exit code $?"; done
done
soon 300 blixard exec web sh -c 'echo kept >/files/note; echo kept >/note; sync'
try blixard stop web
for storage in local ceph; do try blixard volume move vm:web --storage $storage; done
try blixard update --on-node-loss restart web
try blixard start web
soon 300 has HEALTH_OK ceph health

# The worst case: the host has the VM, an OSD and the leading monitor.
lost=$(blixard inspect web | jq -r '.[0].node')
leader=$(ceph quorum_status | jq -r .quorum_leader_name)
if [ "$lost" != "$leader" ]; then
    try blixard stop web
    try blixard update web --constraint "node=$leader"
    try blixard start web
    try blixard update web --constraint node
    lost=$leader
fi
soon 300 blixard exec web true
other=rig1
[ "$lost" != rig1 ] || other=rig2
try ssh -n $other 'rbd create blixard/probe --size 128'
step "$lost is cut off"
try ssh -n "$lost" "echo 'table inet cut {
    chain only_ssh { tcp dport 22 accept; tcp sport 22 accept; drop; }
    chain in { type filter hook prerouting priority -300; iifname eth1 jump only_ssh; }
    chain out { type filter hook postrouting priority -300; oifname eth1 jump only_ssh; }
}' | nft -f -"
begin=$(date +%s)
try ssh -n $other 'rbd bench blixard/probe --io-type write --io-size 4K --io-pattern rand --io-total 1M >/dev/null'
step "Ceph writes again after $(($(date +%s) - begin)) s"
runs_elsewhere() {
    ssh -n $other 'blixard inspect web' | jq -e ".[0] | .node != \"$lost\" and .phase == \"running\""
}
soon 300 runs_elsewhere
step "the VM runs again after $(($(date +%s) - begin)) s"
is keptkept ssh -n $other "blixard exec web cat /note /files/note | tr -d '\n'"
step "ceph-manual: the commands work, and the VM has its data on another host"
