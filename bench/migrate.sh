#!/bin/sh
# Moves a running guest between rig1 and rig2, with `blixard migrate` and with QEMU in turns. The downtime is
# the longest gap in its replies to pings from rig0. Runs on rig0 of three new hosts, and installs Blixard.
#   migrate.sh FOLDER-OF-PROGRAMS FOLDER-OF-IMAGES
# QEMU_USR names the /usr that has QEMU and its libraries. RUNS=N sets the number of samples, MIB=N the memory
# of the guests, LOAD=N the KiB that they rewrite, and INTERVAL=N the seconds between two pings.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
. "$here/../tests/commands.sh"
. "$here/samples.sh"
runs=${RUNS:-7} mib=${MIB:-256} kib=${LOAD:-1024} interval=${INTERVAL:-0.02} usr=${QEMU_USR:-/usr}
load="while dd if=/dev/urandom of=/dev/shm/load bs=1k count=$kib conv=notrunc 2>/dev/null; do sleep 0.1; done"
[ -e /etc/rig/segment ] || { echo "run this in the rig: see bench/README.md" >&2; exit 2; }

# at HOST FUNCTION ARGUMENT...: calls a function of this script on a host.
at() {
    host=$1
    shift
    timeout "$longest" ssh -n "$host" "MIB=$mib LOAD=$kib QEMU_USR=$usr sh $here/migrate.sh --call $*"
}
address_of() { echo "10.77.0.$((${1#rig} + 1))"; }

install_blixard() {
    mkdir -p /etc/systemd/system/service.d /etc/blixard
    printf '[Service]\nTimeoutStartSec=900\nEnvironment=BLIXARD_AGENT_TEMPLATES=0\n' \
        >/etc/systemd/system/service.d/slow.conf
    printf 'BLIXARD_NODE_%s\n' SMALL_DEFAULTS=true ELECTION_TIMEOUT=2000 TIMEOUTS_LEADER_MS=10000 LEASE=60000 \
        >/etc/blixard/node.env
    try sh "$here/../nix/systemd/install.sh" "$1"
    soon 300 blixard ps
}

has_images() { [ "$(find /var/lib/blixard/agent/blobs -mindepth 1 -maxdepth 1 ! -name incoming | wc -l)" -ge 4 ]; }

form_cluster() {
    for member in rig0 rig1 rig2; do try at "$member" install_blixard "$programs"; done
    import_kernel
    try blixard image import "$images/busybox.tar" --name busybox
    # The packets of QEMU's guest are not encrypted either.
    try blixard cluster init --address "$(address_of rig0):7440" --trusted-network
    for member in rig1 rig2; do
        soon 300 blixard cluster token create
        try at "$member" blixard join "$(blixard -q cluster token create)" --address "$(address_of "$member"):7440"
        soon 900 at "$member" has_images
    done
}

# A VXLAN joins a bridge on each host. The bridges learn the guest's new place from QEMU's announcements.
make_network() {
    ip link add peer-bridge up type bridge
    ip link add peer-vxlan up master peer-bridge type vxlan id 54 dstport 4789 dev eth1
    for other in rig0 rig1 rig2; do
        [ "$other" = "$1" ] || bridge fdb append 00:00:00:00:00:00 dev peer-vxlan dst "$(address_of "$other")"
    done
    if [ "$1" = rig0 ]; then
        ip address add 192.0.2.1/24 dev peer-bridge
    else
        ip tuntap add peer-tap mode tap vnet_hdr
        ip link set peer-tap up master peer-bridge
    fi
}

make_initramfs() {
    mkdir "$folder/bin" "$folder/dev" "$folder/modules"
    cp /bin/busybox "$folder/bin/"
    for name in sh mount mkdir insmod ip dd sleep; do ln -s busybox "$folder/bin/$name"; done
    number=100 # three digits: the order of names is the order of loading
    for module in $(modprobe -aS "$(guest_kernel)" --show-depends virtio_pci virtio_net |
        awk '$1 == "insmod" && !seen[$2]++ { print $2 }'); do
        cp "$module" "$folder/modules/$number-${module##*/}"
        number=$((number + 1))
    done
    cat >"$folder/init" <<X
#!/bin/sh
mount -t devtmpfs dev /dev
mkdir /dev/shm
mount -t tmpfs shm /dev/shm
for module in /modules/*; do insmod \$module; done
until ip link set eth0 up; do sleep 1; done
ip address add 192.0.2.2/24 dev eth0
$load
X
    chmod +x "$folder/init"
    (cd "$folder" && find . | busybox cpio -o -H newc 2>/dev/null) >/run/peer-initramfs
}

# start_qemu OPTION...: its output and the guest's console go to the journal of the unit `peer`.
start_qemu() {
    libraries=$usr/lib/x86_64-linux-gnu
    systemd-run -q --collect --unit peer -E "QEMU_MODULE_DIR=$libraries/qemu" \
        "$libraries/ld-linux-x86-64.so.2" --library-path "$libraries" "$usr/bin/qemu-system-x86_64" \
        -L "$usr/share/qemu" -L "$usr/share/seabios" -nodefaults -display none -serial stdio -no-reboot \
        -machine q35,accel=kvm,smm=off -cpu host -m "$mib" -qmp unix:/run/peer.sock,server=on,wait=off \
        -kernel "/boot/vmlinuz-$(guest_kernel)" -initrd /run/peer-initramfs \
        -append "console=ttyS0 quiet panic=-1 tsc=reliable no_timer_check cryptomgr.notests" \
        -netdev tap,id=net,ifname=peer-tap,script=no,downscript=no,vhost=on \
        -device virtio-net-pci,netdev=net,romfile= "$@"
}

# qmp COMMAND, or qmp migrate URI, which waits for the end and prints QEMU's downtime in ms.
qmp() {
    python3 - "$@" <<'X'
import json, socket, sys, time
link = socket.socket(socket.AF_UNIX)
link.connect("/run/peer.sock")
replies = map(json.loads, link.makefile())

def ask(command, arguments={}):
    link.sendall(json.dumps({"execute": command, "arguments": arguments}).encode())
    reply = next(it for it in replies if "return" in it or "error" in it)
    return reply["return"] if "return" in reply else sys.exit(f"{command}: {reply}")

next(replies)
ask("qmp_capabilities")
if sys.argv[1] != "migrate":
    ask(sys.argv[1])
    sys.exit()
# Blixard also slows a guest that writes too fast, and does not limit its bandwidth.
ask("migrate-set-capabilities", {"capabilities": [{"capability": "auto-converge", "state": True}]})
ask("migrate-set-parameters", {"max-bandwidth": 1 << 34})
ask("migrate", {"uri": sys.argv[2]})
while (state := ask("query-migrate")).get("status") != "completed":
    if state.get("status") in ("failed", "cancelled"):
        sys.exit(f"migrate: {state}")
    time.sleep(1)
print(state["downtime"])
X
}

has_replies() { [ "$(wc -l <"$folder/replies")" -ge "$1" ]; }

# measure COLUMN ADDRESS FUNCTION: pings a guest while the function moves it and prints the reported downtime.
measure() {
    soon 600 ping -c 1 -W 5 "$2"
    : >"$folder/tcpdump"
    # The times of tcpdump are the kernel's. The ping of iputils would spin at such short intervals.
    tcpdump -i "$(ip -j route get "$2" | jq -r '.[0].dev')" -p -nn -tt -l \
        "src host $2 and icmp[0] = icmp-echoreply" >"$folder/replies" 2>"$folder/tcpdump" &
    background=$!
    soon 60 grep -q "listening on" "$folder/tcpdump"
    busybox ping -q -i "$interval" "$2" >/dev/null &
    background="$background $!"
    soon 300 has_replies 250
    before=$(wc -l <"$folder/replies")
    reported=$("$3") || fail "$3: exit code $?"
    # A gap counts only if a reply ends it.
    soon 300 has_replies $(($(wc -l <"$folder/replies") + 250))
    # shellcheck disable=SC2086 # a list of words
    { kill $background; wait $background || :; }
    background=
    grep -q '^0 packets dropped by kernel' "$folder/tcpdump" || fail "tcpdump: $(cat "$folder/tcpdump")"
    gaps=$(awk -v before="$before" '
        NR > 1 && NF && $1 - last > most[NR > before] { most[NR > before] = $1 - last }
        NF { last = $1 }
        END { printf "%.1f %.1f", most[0] * 1000, most[1] * 1000 }' "$folder/replies")
    step "$3 from $from to $to: longest gap ${gaps#* } ms, before the move ${gaps% *} ms, reported $reported ms"
    [ "$run" != 0 ] || return 0
    add "longest gap in the replies during a move, ms" 0.5 "$1" "${gaps#* }"
    add "longest gap in the replies without a move, ms" "" "$1" "${gaps% *}"
    add "downtime as each reports it, ms" "" "$1" "$reported"
}

ours() { blixard -o json migrate guest --to "$to" | jq -e 'select(.method == "live") | .pause_us / 1000'; }
qemu() { at "$from" qmp migrate "tcp:$(address_of "$to"):4444"; }

finish() {
    # shellcheck disable=SC2086 # a list of words
    [ -z "$background" ] || kill $background 2>/dev/null || :
    for member in rig1 rig2; do
        [ "$1" = 0 ] || at "$member" journalctl -q -n 30 -u peer -u blixard-node -u blixard-agent >&2 || :
        at "$member" systemctl stop peer 2>/dev/null || :
    done
    # Also after a failure: an emulated host takes long for what was measured until then.
    [ ! -e "$folder/samples" ] || show
    rm -rf "$folder"
}

[ $# -ge 2 ] || { echo "usage: migrate.sh FOLDER-OF-PROGRAMS FOLDER-OF-IMAGES" >&2; exit 2; }
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
if [ "$1" = --call ]; then
    shift
    "$@"
    exit
fi
[ -e "$usr/bin/qemu-system-x86_64" ] || { echo "$usr has no QEMU: set QEMU_USR" >&2; exit 2; }
programs=$(cd "$1" && pwd) images=$2 background=
trap 'finish $?' EXIT
form_cluster
for member in rig0 rig1 rig2; do try at "$member" make_network "$member"; done
for member in rig1 rig2; do try at "$member" make_initramfs; done

# A host gets routes only for the networks of its own VMs.
try blixard run -d --wait ready --timeout 20m --name anchor --constraint node=rig0 --cpus 1 --memory 96M \
    --disk 64M busybox sleep 1d
try blixard pause anchor

# All hosts share the processors of one machine, so each guest is paused during the other's turn.
try blixard run -d --wait ready --timeout 20m --name guest --constraint 'node!=rig0' --cpus 1 \
    --memory "${mib}M" --disk 64M busybox sh -c "$load"
try blixard pause guest
from=$(blixard inspect guest | jq -r '.[0].node')
address=$(blixard inspect guest | jq -r '.[0].addresses[0]')
try at "$from" start_qemu
soon 900 ping -c 1 -W 5 192.0.2.2
try at "$from" qmp stop

# The first move of each is not counted, because the hosts translate its code then.
for run in $(seq 0 "$runs"); do
    if [ "$from" = rig1 ]; then to=rig2; else to=rig1; fi
    try blixard unpause guest
    measure 0 "$address" ours
    try blixard pause guest

    try at "$to" start_qemu -incoming "tcp:$(address_of "$to"):4444"
    soon 300 at "$to" qmp query-status
    try at "$from" qmp cont
    measure 1 192.0.2.2 qemu
    try at "$to" qmp stop
    try at "$from" systemctl stop peer
    from=$to
done
