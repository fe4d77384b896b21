#!/bin/sh
# Installs Blixard on a host of the rig that has an IOMMU (`--iommu`), and gives its PCI devices to VMs.
#   passthrough.sh FOLDER-OF-PROGRAMS FOLDER-OF-IMAGES FOLDER-OF-PACKAGES
# shellcheck disable=SC2016 # guests expand these variables
set -eu
tests=$(cd "$(dirname "$0")" && pwd)
. "$tests/commands.sh"
. "$tests/debian-packages.sh"
folder=/tmp
# tests/rig/README.md describes these devices.
disk=0000:01:00.0 pair=0000:02:00.0 pair2=0000:02:00.1 sata=0000:03:00.0 card=0000:04:00.0 card2=0000:05:00.0
video=0000:06:00.0 sound=0000:06:00.1

# says TEXT COMMAND...: the command prints the text, whatever its exit code.
says() { step "\$ $*"; has "$@" || fail "$*: not printed"; }
# denied TEXT COMMAND...: the command fails, and prints the text.
denied() {
    text=$1
    shift
    step "\$ $*"
    if printed=$("$@" 2>&1); then fail "$* was not refused"; fi
    case $printed in *"$text"*) ;; *) fail "$*: printed \"$printed\" instead of \"$text\"" ;; esac
}
offer() {
    printf 'templates = 0\ndevices = [%s]\n' "$1" >/etc/blixard/agent.toml
    try systemctl restart blixard-agent
}
devices() { blixard node ls -o json | jq -c "[.. | .devices? | select(.)][0].$1 | [.offered, .used]"; }
# counts KIND OFFERED USED
counts() { soon 120 has "[$2,$3]" devices "$1"; }
start() {
    name=$1
    shift
    try blixard run -d --wait none --name "$name" --memory 256M --vcpus 1 "$@" busybox sleep 100000
    try blixard wait --for ready --timeout 1000s "$name"
}
inside() { blixard exec "$1" sh -ec "$2"; }
vmm() { pgrep -f 'blixard-vmm --config-fd [0-9]* --passthrough'; }
group_of() { basename "$(readlink "/sys/bus/pci/devices/$1/iommu_group")"; }
groups_of_vmm() { readlink "/proc/$(vmm)"/fd/* | sed -n 's|.*/vfio/\([0-9][0-9]*\)$|\1|p'; }
# The checksum of the first 4 MiB of a disk, read from the device.
sum_of() { echo "dd if=$1 bs=1M count=4 iflag=direct 2>/dev/null | md5sum"; }
# A command that prints how many interrupts these lines of /proc/interrupts count.
interrupts() { echo "awk '/$1/ { n += \$2 } END { print n + 0 }' /proc/interrupts"; }
has_interrupts() { [ "$(inside "$1" "$(interrupts "$2")")" -gt 0 ]; }

install_downloaded "$3"
try sh "$tests/../nix/systemd/install.sh" "$1"
soon 300 blixard ps
import_kernel
try blixard image import "$2/busybox.tar" --name busybox

step "doctor lists the devices, and nothing is offered that the host uses or that is a part of a group"
says "$disk NVMe disk [1b36:0010], driver nvme" blixard doctor
says "driverctl set-override ADDRESS vfio-pci" blixard doctor
denied "not enough free devices for gpu=1" blixard run --rm --gpus all busybox true
offer "\"nvme=$disk\", \"pair=$pair\""
try driverctl set-override $pair vfio-pci
says "the host uses $disk with the driver nvme" blixard doctor
says "with $pair2, which it could reach" blixard doctor
counts nvme 0 0
denied "not enough free devices for nvme=1" blixard run --rm --accelerator nvme=1 busybox true
denied "the host uses $disk with the driver nvme" blixard run --rm --accelerator nvme=1 busybox true
denied "not enough free devices for pair=1" blixard run --rm --accelerator pair=1 busybox true
denied "with $pair2, which it could reach" blixard run --rm --accelerator pair=1 busybox true
for address in $disk $pair2 $sata $card $card2 $video $sound; do try driverctl set-override "$address" vfio-pci; done
offer "\"nvme=$disk\", \"pair=$pair+$pair2\", \"sata=$sata\", \"gpu=$card\", \"gpu=$card2\",
    \"bus=$video+$sound\""
counts gpu 2 0
counts nvme 1 0

step "a guest in the jailed VMM writes and reads the NVMe disk, with MSI-X"
start first --accelerator nvme=1
soon 120 inside first 'test -b /dev/nvme0n1'
written=$(inside first 'dd if=/dev/urandom of=/tmp/data bs=1M count=4 2>/dev/null; md5sum </tmp/data')
try inside first 'dd if=/tmp/data of=/dev/nvme0n1 bs=1M oflag=direct conv=fsync'
is "$written" inside first "$(sum_of /dev/nvme0n1)"
try has_interrupts first 'MSIX.*nvme0q1'
is "2 0000000000000000 262144" awk '/^Seccomp:/ { s = $2 } /^CapEff:/ { c = $2 } /^VmLck:/ { l = $2 }
    END { print s, c, l }' "/proc/$(vmm)/status"
is "" ls "/proc/$(vmm)/root"
is 0 inside first 'cat /sys/bus/virtio/devices/*/device | grep -c 0x0005 || :'

step "what needs the state of the device is refused, and the VM keeps it through a restart of the agent"
denied "not enough free devices for nvme=1" blixard run --rm --accelerator nvme=1 busybox true
says "SCORE    COST  REFUSED BY" blixard run --explain busybox true
says "-       0  not enough free devices for nvme=1" blixard run --explain --accelerator nvme=1 busybox true
denied "has devices of its host" blixard fork first
denied "has devices of its host" blixard snapshot --memory first
denied "has devices of its host" blixard suspend first
denied "cannot sleep" blixard update --idle-suspend 1m first
denied "only while it is stopped" blixard update --gpus 1 first
try blixard snapshot first
try blixard pause first
try blixard unpause first
before=$(vmm)
try systemctl restart blixard-agent
soon 120 inside first true
is "$before" vmm
is "$written" inside first "$(sum_of /dev/nvme0n1)"

step "the disk also works with INTx"
try inside first 'cd /sys/bus/pci/drivers/nvme; address=$(echo 0000:*)
    echo 0 >$address/msi_bus; echo $address >unbind; echo $address >bind'
soon 120 inside first 'test -b /dev/nvme*n1'
is "$written" inside first "$(sum_of '$(echo /dev/nvme*n1)')"
try has_interrupts first 'IO-APIC.*fasteoi.*nvme'

step "after a VMM was killed with the controller running, the next VM gets the disk in its reset state"
try kill -KILL "$(vmm)"
counts nvme 1 0
start second --accelerator nvme=1 --cmdline initcall_blacklist=nvme_init
# The configuration and the status of the controller. A running one has the lowest bit of both set.
is "0x00000000 0x00000000" inside second 'cd "$(dirname "$(grep -l 0x010802 /sys/bus/pci/devices/*/class)")"
    echo 1 >enable; bar=$(head -c 18 resource); echo $(devmem $((bar + 0x14))) $(devmem $((bar + 0x1C)))'
try blixard rm -f second

step "a VM gets several devices: a whole group, MSI, large BARs and a ROM"
counts nvme 1 0
start third --accelerator nvme=1 --accelerator pair=1 --accelerator sata=1 --gpus all
counts gpu 2 2
soon 120 inside third 'test "$(echo /dev/nvme?n1 | wc -w)" = 3'
is "pair-0 pair-1 single" inside third 'echo $(cat /sys/class/nvme/*/serial | sort)'
single=$(inside third 'basename "$(dirname "$(grep -l single /sys/class/nvme/*/serial)")"')
is "$written" inside third "$(sum_of "/dev/${single}n1")"
try inside third 'modprobe ahci; modprobe sd_mod'
soon 120 inside third 'test -b /dev/sda'
try inside third "dd if=/dev/${single}n1 of=/dev/sda bs=1M count=4 oflag=direct conv=fsync"
is "$written" inside third "$(sum_of /dev/sda)"
try has_interrupts third 'MSI-.*ahci'
# A word in the last page of each card's BAR of 1 GiB gets another value.
is "55aa 55aa 0x00000001 0x00000002" inside third 'n=0 words=
    for card in $(grep -l 0x1110 /sys/bus/pci/devices/*/device); do
        cd "${card%/*}"; echo 1 >enable; echo 1 >rom; printf "%s " "$(head -c 2 rom | xxd -p)"
        n=$((n + 1)) word=$(($(sed -n 3p resource | cut -d " " -f 2) - 4095)); words="$words $word"
        [ $word -gt 4294967296 ]; devmem $word 32 $n
    done
    echo $(for word in $words; do devmem $word; done)'
# 256 MiB for the guest, 53 for the VMM, and 16 for the tables of 2 GiB of BARs.
is 325 sh -c 'echo $(($(cat /sys/fs/cgroup/blixard/vm-*/memory.max | sort -n | tail -n 1) >> 20))'
try blixard rm -f third

step "a card whose functions only their bus resets starts twice, and keeps nothing of the first VM"
is bus cat "/sys/bus/pci/devices/$video/reset_method"
# The address of the sound card's ring of commands.
ring='cd "$(dirname "$(grep -l 0x293e /sys/bus/pci/devices/*/device)")"; echo 1 >enable
    ring=$(($(head -c 18 resource) + 0x40))'
for name in one two; do
    counts bus 1 0
    start $name --accelerator bus=1
    is "0x00000000 0x00001000" inside "$name" "$ring"'; echo $(devmem $ring; devmem $ring 32 4096; devmem $ring)'
    try blixard rm -f "$name"
done

step "a VM gets its device again, although one before it in the settings has become free"
counts gpu 2 0
exec 7<>"/dev/vfio/$(group_of $card)"
start again --gpus 1
exec 7<&-
is "$(group_of $card2)" groups_of_vmm
try blixard stop again
try blixard start again
try blixard wait --for ready --timeout 1000s again
is "$(group_of $card2)" groups_of_vmm
try blixard rm -f again

step "a device that another program has stays with it, and other VMs have no calls of VFIO"
counts nvme 1 0
exec 7<>"/dev/vfio/$(group_of $disk)"
denied "another VM or program has the IOMMU group" blixard run --rm --accelerator nvme=1 busybox true
exec 7<&-
try blixard node set "$(blixard node ls -o name)" --accelerator licence=1
start counted --accelerator licence=1
refused vmm
try blixard rm -f counted

step "the host's own driver reads what the first guest has written"
try driverctl unset-override $disk
counts nvme 0 0
soon 120 test -b /dev/disk/by-id/nvme-QEMU_NVMe_Ctrl_single
is "$written" sh -c "$(sum_of /dev/disk/by-id/nvme-QEMU_NVMe_Ctrl_single)"
step "passthrough: all has passed"
