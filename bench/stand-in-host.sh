# shellcheck shell=sh source-path=SCRIPTDIR
# To be sourced. It runs the calling script again in its own namespaces, with a node, an agent and netd. It takes
# the first two arguments: the folder of the programs, and the VMM, which may be the stand-in of tests/data.
if [ $$ != 1 ]; then
    work=$(mktemp -d /var/tmp/bench-stand-in-XXXXXX)
    trap 'rm -rf "$work"' EXIT
    work=$work unshare --net --mount --pid --fork --mount-proc --kill-child sh "$0" "$@"
    exit
fi
. "$(dirname "$0")/stand-in-content.sh"
PATH=$(realpath "$1"):$PATH
strip -o "${work:?}/vmm" "$2"
shift 2
chmod 755 "$work"
ip link set lo up
mount -t tmpfs -o mode=755 none /run
mkdir /run/dev /run/cgroup /run/blixard
# The agent opens /dev/kvm for each VMM.
ln -s null /run/dev/kvm
[ -e /dev/kvm ] || mount -t overlay -o lowerdir=/run/dev:/dev none /dev
mount -t cgroup2 none /run/cgroup
cgroup=/run/cgroup/${work##*/}
mkdir "$cgroup"
remove_cgroups() {
    echo 1 >"$cgroup/cgroup.kill"
    while grep -q 'populated 1' "$cgroup/cgroup.events"; do sleep 0.1; done
    find "$cgroup" -depth -type d -delete
}
trap remove_cgroups EXIT

echo init >"$work/init"
blixard-netd --socket /run/blixard/netd.sock 2>"$work/netd.log" &
blixard-agent --state "$work/agent" --run /run/blixard --vmm "$work/vmm" --cgroup "$cgroup" --no-limits \
    --init "$work/init" --templates 0 2>"$work/agent.log" &
# As in the unit of the node.
export MIMALLOC_PURGE_DELAY=100
blixard-node --state "$work/node" --agent /run/blixard/agent.sock --socket /run/api.sock \
    --name n1 --resolver 192.0.2.53 --small-defaults true 2>"$work/node.log" &
export BLIXARD_HOST=unix:///run/api.sock
tries=0
until blixard node set n1 --overcommit-cpu 1000000 --overcommit-memory 10000 --overcommit-disk 10000 \
    >/dev/null 2>&1; do
    [ $((tries += 1)) -lt 100 ] || { tail "$work"/*.log >&2; exit 1; }
    sleep 0.2
done

add_content /run/api.sock "$work"
