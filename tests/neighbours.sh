#!/bin/sh
# Runs Blixard beside Docker, ufw, firewalld, NetworkManager and systemd-resolved on a disposable host (the
# rig). With each of them a guest must get a page by name, also soon after others have deleted rules or
# interfaces of Blixard.
#   neighbours.sh download RIG FOLDER                      the packages of these programs; needs apt
#   neighbours.sh run PACKAGE FOLDER FOLDER-OF-IMAGES      in the rig, with the same FOLDER
set -eu
here=$(cd "$(dirname "$0")" && pwd)
. "$here/debian-packages.sh"

if [ "$1" = download ]; then
    download_packages "$2" "$3" docker.io ufw firewalld network-manager systemd-resolved
    grep '^sudo iptables-legacy ' "$here/../docs/how-to/configure-host-network.md" >"$3/iptables-legacy.sh"
    exit
fi
[ "$1" = run ]
shift

. "$here/commands.sh"
folder=/tmp slow=""
# page EVENT: waits until the guest gets the page. netd repairs damage at once, the agent once a minute.
page() {
    began=$(date +%s)
    # busybox 1.35 of Debian crashes with `wget -T`.
    until [ "$(timeout 60 blixard exec web timeout 8 wget -q -O - http://page.example/ 2>/tmp/why)" = "a page" ]; do
        [ $(($(date +%s) - began)) -lt 300 ] || fail "no page after $1: $(cat /tmp/why)"
        sleep 0.5
    done
    took=$(($(date +%s) - began))
    step "a page $took s after $1"
    [ "$took" -lt 40 ] || slow="$slow; $1: $took s"
}

# An emulated host needs more time to start these services than systemd gives them.
for service in containerd docker firewalld NetworkManager nftables systemd-resolved; do
    mkdir -p "/etc/systemd/system/$service.service.d"
    printf '[Service]\nTimeoutStartSec=900\nTimeoutStopSec=900\n' >"/etc/systemd/system/$service.service.d/slow.conf"
done
install_downloaded "$2"

# The outside is a network namespace, so that packets of guests are forwarded.
ip netns add outside
ip link add to-outside type veth peer name uplink netns outside
ip addr add 192.0.2.1/24 dev to-outside
ip link set to-outside up
ip -n outside link set uplink up
# serve_at ADDRESS: replaces the servers for names and pages.
serve_at() {
    [ -z "${server:-}" ] || kill "$server"
    ip -n outside addr add "$1/24" dev uplink
    ip netns exec outside python3 "$here/outside.py" "$1" </dev/null >/tmp/outside 2>&1 &
    server=$!
}
serve_at 192.0.2.2
trap 'kill "$server" || :' EXIT
# The package systemd-resolved made this a link.
rm /etc/resolv.conf
echo 'nameserver 192.0.2.2' >/etc/resolv.conf
soon 120 curl -sS -m 20 http://page.example/

# Docker drops forwarded packets by default if it has switched on forwarding itself.
sysctl -qw net.ipv4.ip_forward=0
try systemctl start docker
try has "policy drop" nft list chain ip filter FORWARD

# The rig itself uses Blixard's first choice of a subnet. A VPN takes the second, in a table of its own.
try ip route add 10.66.3.0/24 dev to-outside table 52

try dpkg -i "$1" </dev/null
soon 300 blixard ps
try has 10.55.0. blixard network inspect default
import_kernel
try blixard image import "$3/busybox.tar" --name busybox
try blixard run -d --wait ready --name web busybox sleep 100000
page "its start beside Docker"
try systemctl restart docker
page "a restart of Docker"
try systemctl stop docker.socket docker

# The connection to this host must survive.
try ufw allow 22/tcp
try ufw --force enable
page "the start of ufw"
try ufw reload
page "a reload of ufw"
try ufw disable

try systemctl start firewalld
page "the start of firewalld"
# The command waits for an answer for 25 s only.
step "$ firewall-cmd --reload"
firewall-cmd --reload || soon 300 firewall-cmd --state
page "a reload of firewalld"
try systemctl stop firewalld

# NetworkManager must leave the network of the test alone too.
printf '[main]\ndns=none\nsystemd-resolved=false\n[keyfile]\nunmanaged-devices+=interface-name:eth*;interface-name:to-outside\n' \
    >/etc/NetworkManager/conf.d/test.conf
try systemctl start NetworkManager
states() { nmcli -t -f DEVICE,STATE device | sed -n 's/^bx[^:]*://p' | sort -u; }
is unmanaged states
page "the start of NetworkManager"
# Without the package's file it takes the bridge, and `doctor --fix` repairs that.
rm /usr/lib/NetworkManager/conf.d/60-blixard.conf
try systemctl restart NetworkManager
try nmcli device set bx-default managed yes
soon 120 has "configures bx-default" blixard doctor
try systemctl disable blixard-guests
try blixard doctor --fix --yes
is enabled systemctl is-enabled blixard-guests
soon 120 has "configures no network" sh -c 'blixard doctor | grep ^NetworkManager'
is unmanaged states
page "doctor --fix"
try systemctl stop NetworkManager

try systemctl restart nftables
page "a restart of nftables"
try nft flush ruleset
page "the loss of all rules"
try ip link delete bx-default
page "the loss of an interface"

# The host's resolver listens at 127.0.0.53, which guests cannot reach.
mkdir -p /etc/systemd/resolved.conf.d
serve_at 192.0.2.3
printf '[Resolve]\nDNS=192.0.2.3\n' >/etc/systemd/resolved.conf.d/test.conf
try systemctl restart systemd-resolved
ln -sf ../run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
soon 120 curl -sS -m 20 http://page.example/
page "the start of systemd-resolved with another server"

# A VPN has a server for one domain. Only systemd-resolved knows it.
serve_at 192.0.2.4
try resolvectl domain to-outside '~example'
try resolvectl dns to-outside 192.0.2.4
soon 120 curl -sS -m 20 http://page.example/
sed -i '1i resolvers = ["127.0.0.53"]' /etc/blixard/names.toml
try systemctl reload blixard-names
page "the setting for a VPN's name server"

# netd cannot see these rules, so the operator runs the commands of the manual.
try iptables-legacy -P FORWARD DROP
try iptables-legacy -A INPUT ! -i bx+ -j ACCEPT
try iptables-legacy -P INPUT DROP
is nothing blixard exec web sh -c 'timeout 8 wget -q -O - http://192.0.2.4/ || echo nothing'
try sh -e "$2/iptables-legacy.sh"
page "the commands for iptables-legacy"
[ -z "$slow" ] || fail "not netd, but the agent's check once a minute may have repaired the network$slow"
step "neighbours: guests reach the outside beside Docker, ufw, firewalld, NetworkManager and systemd-resolved"
