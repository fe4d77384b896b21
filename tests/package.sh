#!/bin/sh
# Installs, upgrades and removes the Debian or the rpm package on a disposable host, and runs VMs meanwhile.
# At the end the host must be as it was before. package/ has the commands for each format.
#   package.sh PACKAGE NEWER-PACKAGE FOLDER-OF-IMAGES [DEBIAN-PACKAGE-OF-GUEST-KERNEL]
set -eu
tests=$(cd "$(dirname "$0")" && pwd)
. "$tests/commands.sh"
# shellcheck disable=SC1090 # deb.sh or rpm.sh
. "$tests/package/${1##*.}.sh"
folder=/tmp

# Everything on the host that a package could leave behind. Left out are what package managers and other
# services write, and the copies that tools for users make of their files.
snapshot() {
    find / -xdev \( -path /proc -o -path /sys -o -path /dev -o -path /tmp -o -path /var/log -o -path /var/lib/dpkg \
        -o -path /var/lib/dnf -o -path /var/lib/rpm -o -name __pycache__ \
        -o -path /var/lib/systemd/random-seed -o -path /var/lib/systemd/timers -o -path /var/cache -o -path /root \) -prune \
        -o ! -name '*-' ! -name '.pwd.lock' -print | sort
    find /run/systemd/system /run/blixard* 2>/dev/null | sort
    cat /etc/passwd /etc/group /etc/subuid /etc/subgid 2>/dev/null
    systemctl list-units --all --plain --no-legend 'blixard*'
    # Debian 12's returns 1 if there are none.
    systemctl list-unit-files --no-legend 'blixard*' || :
    ip -o link | cut -d: -f2
    nft list ruleset
    dmsetup ls
    pgrep -l blixard || :
    ls -d /sys/fs/cgroup/blixard 2>/dev/null || :
}

prepare_host
# A user whose subordinate ids are where VMs have theirs by default.
printf 'anna:655360:65536\n' | tee -a /etc/subuid >>/etc/subgid
snapshot >/tmp/before

# Settings of the operator, and those that the installer of earlier versions wrote. The package manager must
# not ask about them.
mkdir /etc/blixard
echo 'lease = 20000' >/etc/blixard/node.toml
useradd --system --no-create-home --user-group blixard
printf 'node_uid = %s\nnetd = "/run/blixard/netd.sock"\n' "$(id -u blixard)" >/etc/blixard/agent.toml
sha256sum /etc/blixard/*.toml >/tmp/settings

install_package "$1"
sha256sum --quiet -c /tmp/settings || fail "the installation changed settings"
[ -e /etc/blixard/netd.env ] || fail "the installation did not create missing settings"
for unit in netd.socket link.socket rbd.socket names.service guard.service agent.service node.service; do
    systemctl is-active -q "blixard-$unit" || fail "blixard-$unit does not run after the installation"
    systemctl is-enabled -q "blixard-$unit" || fail "blixard-$unit will not start at the next boot"
done
! systemctl is-active -q blixard-rbd.service || fail "blixard-rbd runs on a host without Ceph"
range=$(sed -n 's/^blixard-vms:\([0-9]*\):.*/\1/p' /etc/subuid)
[ "$range" = 720896 ] || fail "the user ids of VMs begin at ${range:-nothing}, not behind those of anna"
cmp /etc/subuid /etc/subgid || fail "user and group ids differ"
is 65536 sysctl -n net.ipv4.neigh.default.gc_thresh3
has_manual_page "$1" || fail "no manual page"

soon 300 blixard ps
# The image comes from a file, because the host reaches no registry.
try blixard image import "$3/busybox.tar" --name busybox
import_kernel
try blixard run -d --wait ready --name in-file busybox sleep 100000
echo 'pool = "/dev/vdb"' >>/etc/blixard/agent.toml
try systemctl restart blixard-agent.service
try blixard run -d --wait ready --name in-pool busybox sleep 100000
is 1 sh -c 'ls /var/lib/blixard/agent/volumes/*.img | wc -l'
uid=$(ps -C blixard-vmm -o uid= | tr -d ' ' | head -n 1)
[ "${uid:-0}" -ge 720896 ] || fail "the VM has the user id ${uid:-of no process}"
in_both() { timeout 60 blixard exec in-file "$@" && timeout 60 blixard exec in-pool "$@"; }
# Each boot of a VM has another id.
boot() { in_both cat /proc/sys/kernel/random/boot_id; }
boot=$(boot) || fail "exec: exit code $?"
pid=$(systemctl show -p MainPID --value blixard-agent.service)

echo '# kept' >>/etc/blixard/agent.toml
# The last release has neither of these.
rm -f /etc/blixard/names.toml /etc/blixard/netd.toml
install_package "$2"
[ "$(systemctl show -p MainPID --value blixard-agent.service)" != "$pid" ] || fail "the upgrade left the old agent running"
grep -q '^# kept$' /etc/blixard/agent.toml || fail "the upgrade replaced changed settings"
for file in names.toml netd.toml; do [ -e "/etc/blixard/$file" ] || fail "the upgrade did not create $file"; done
soon 300 boot
is "$boot" boot
for unit in node names; do
    # Huge pages would add several MiB to the idle memory of each.
    # shellcheck disable=SC2016 # fields of awk
    is 0 awk '$1 == "AnonHugePages:" { print $2 }' "/proc/$(systemctl show -p MainPID --value blixard-$unit)/smaps_rollup"
done
# shellcheck disable=SC2016 # bash expands it
is doctor bash -c '. /usr/share/bash-completion/completions/blixard
    COMP_WORDS=(blixard doct) COMP_CWORD=1; _blixard blixard doct blixard; echo "${COMPREPLY[*]}"'
is new blixard run --rm busybox echo new

if [ $# -ge 4 ]; then
    # With an empty /boot that cannot be written, the host's kernel cannot be imported in its place.
    mount -t tmpfs -o ro none /boot
    created() { blixard kernel inspect default | sed -n 's/.*"created_at_ms": *\([0-9]*\).*/\1/p'; }
    before=$(created)
    # The kernel goes to the node of this host, whatever context the administrator uses.
    try env BLIXARD_CONTEXT=elsewhere dpkg -i "$4" </dev/null
    [ "$(created)" -gt "$before" ] || fail "the installation did not import the guest kernel"
    is "$(cat /usr/lib/blixard-guest-kernel/release)" blixard run --rm busybox uname -r
    try dpkg -P blixard-guest-kernel
    umount /boot
fi

try in_both sh -c 'echo kept >/marker'
remove_package
! dmsetup ls | grep blixard || fail "the thin pool is active after the removal"
! pgrep -l blixard || fail "a process runs after the removal"
! ip -o link | grep -E 'bx[-vmw]' || fail "an interface is left after the removal"
! nft list ruleset | grep blixard || fail "a rule is left after the removal"
[ -d /var/lib/blixard/agent ] || fail "the removal deleted the disks of VMs"

# What was removed comes back with its VMs.
install_package "$2"
soon 300 has in-pool blixard ps -a
soon 900 boot
! boot | grep -F "$boot" || fail "the removal did not stop the VMs"
is "kept
kept" in_both cat /marker

# The gateway for sandboxes, with the settings of its how-to.
! systemctl is-active -q blixard-sandbox || fail "the gateway runs without being asked for"
try blixard cluster init --address 10.77.0.1:7440
openssl req -x509 -newkey ed25519 -nodes -subj /CN=gateway -addext subjectAltName=IP:127.0.0.1 \
    -keyout /tmp/key -out /tmp/cert 2>/dev/null
mkdir /run/systemd/system/blixard-sandbox.service.d
printf '[Service]\nLoadCredential=cert:/tmp/cert\nLoadCredential=key:/tmp/key\n' \
    >/run/systemd/system/blixard-sandbox.service.d/tls.conf
credentials=/run/credentials/blixard-sandbox.service
printf 'BLIXARD_HOST=https://10.77.0.1:7440\nOPTIONS=--tls-cert %s/cert --tls-key %s/key\n' $credentials $credentials \
    >/etc/blixard/sandbox.env
try systemctl add-wants multi-user.target blixard-sandbox
try systemctl start blixard-sandbox
gateway() { path=$1 && shift && curl -sS --fail-with-body --cacert /tmp/cert "$@" "https://127.0.0.1:7450$path"; }
soon 120 gateway /health
token=$(blixard token create --role user --project default sdk)
sandbox=$(gateway /sandboxes -H "X-API-Key: $token" --json '{"templateID": "busybox"}') || fail "$sandbox"
field() { echo "$sandbox" | sed "s/.*\"$1\":\"\([^\"]*\).*/\1/"; }
is "sandbox-$(field sandboxID)" gateway '/files?path=/etc/hostname' -H "E2b-Sandbox-Id: $(field sandboxID)" \
    -H 'E2b-Sandbox-Port: 49983' -H "X-Access-Token: $(field envdAccessToken)"
rm -r /run/systemd/system/blixard-sandbox.service.d

# `doctor --fix` writes these files.
touch /etc/sysctl.d/99-zz-blixard.conf /etc/modules-load.d/blixard.conf /etc/systemd/network/00-blixard.network
purge_package
snapshot >/tmp/after
diff /tmp/before /tmp/after || fail "the host is not as it was before the installation"
step "package: VMs outlived the upgrade, and nothing is left after the purge"
