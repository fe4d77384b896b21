#!/bin/sh
# Installs Blixard as systemd services on a disposable host (the rig). Restarts, kills and stops each service
# while a VM runs. The VM's uptime must keep growing, and the node's metrics must count the starts.
#   systemd.sh FOLDER-OF-PROGRAMS FOLDER-OF-IMAGES FOLDER-OF-UNITS
set -eu
fail() {
    printf 'failed: %s\n' "$*" >&2
    journalctl -q --no-pager -n 5000 -u 'blixard*' | grep -v ' INFO request: ' | tail -n 60 >&2
    exit 1
}
# A command that hangs fails here with a name, long before the time limit of the host.
limit="timeout 300"
uptime() { $limit blixard exec steady cut -d. -f1 /proc/uptime; }
# Seconds in which the host's processors were idle, on average. Waits count these, so that a slow or busy
# machine gets more time.
idle() { echo $(($(cut -d' ' -f2 /proc/uptime | cut -d. -f1) / $(nproc --all))); }
# counted starts|panics SERVICE: the count in the metrics of the node, or -1 if there is none.
counted() {
    $limit curl -s --unix-socket /run/blixard/node.sock http://localhost/metrics |
        sed -n "s/^blixard_service_$1_total{program=\"$2\"} //p" | grep . || echo -1
}
# The installation must not depend on the umask of its user.
(umask 077 && sh "$3/install.sh" "$1")
hidden=$(find /usr/libexec/blixard /usr/bin/blixard /usr/share/blixard /etc/blixard /etc/subuid ! -perm -444)
[ -z "$hidden" ] || fail "only root can read $hidden"
release=$(ls /lib/modules | grep cloud | head -n 1)
until blixard ps >/dev/null 2>&1; do
    [ "$(systemctl show -p NRestarts --value blixard-node.service)" -lt 5 ] || fail "the node does not start"
    sleep 0.2
done
blixard kernel import --name default --kernel "/boot/vmlinuz-$release" --modules "/lib/modules/$release"
blixard image import "$2/busybox.tar" --name busybox
blixard run -d --wait ready --name steady busybox sleep 100000 || fail "the VM does not start"
before=$(uptime) || fail "exec: $?"
for service in netd names agent guard node; do
    pid=$(systemctl show -p MainPID --value "blixard-$service.service")
    starts=$(counted starts "$service")
    $limit systemctl reload "blixard-$service.service" || fail "reload of $service: $?"
    uptime >/dev/null || fail "exec after the reload of $service: $?"
    [ "$(systemctl show -p MainPID --value "blixard-$service.service")" = "$pid" ] || fail "the reload ended $service"
    [ "$(counted starts "$service")" = "$starts" ] || fail "the reload of $service counts as a start"
done
for service in netd names agent guard node; do
    $limit systemctl restart "blixard-$service.service" || fail "restart of $service: $?"
    systemctl kill -s KILL "blixard-$service.service"
    end=$(($(idle) + 60))
    echo "the service is not active" >/tmp/why
    until systemctl is-active -q "blixard-$service.service" && now=$(uptime 2>/tmp/why); do
        [ $? != 124 ] || fail "exec after the death of $service does not end"
        [ "$(idle)" -lt "$end" ] || fail "no exec after the death of $service: $(cat /tmp/why)"
        sleep 0.5
    done
    [ "${now:-0}" -ge "$before" ] ||
        fail "after restart and death of $service: uptime ${now:-unknown} after $before: $(cat /tmp/why)"
    before=$now
done
address=$(blixard inspect steady | sed -n 's/^ *"\(10\.[0-9.]*\)",*$/\1/p' | head -n 1)
$limit blixard exec steady nslookup steady.default >/tmp/why 2>&1 || :
grep -qw "${address:-no address}" /tmp/why || fail "the VM does not find $address by name: $(cat /tmp/why)"
for service in netd names agent guard; do
    starts=$(counted starts "$service") panics=$(counted panics "$service")
    [ "$starts" -ge 2 ] && [ "$panics" = 0 ] || fail "the metrics show $starts starts and $panics panics of $service"
done
starts=$(counted starts netd)
systemctl kill -s KILL blixard-netd.service
end=$(($(idle) + 60))
until [ "$(counted starts netd)" -gt "$starts" ]; do
    [ "$(idle)" -lt "$end" ] || fail "the start after the death of netd is not counted"
    sleep 0.2
done
$limit blixard rm -f steady || fail "rm"

sh "$3/install.sh" --remove || fail "remove: $?"
[ -d /var/lib/blixard/agent ] || fail "the removal deleted the disks of VMs"
[ -e /etc/blixard/node.toml ] || fail "the removal deleted settings"
sh "$3/install.sh" --purge || fail "purge: $?"
left=$(find /etc /usr /var/lib -xdev -name '*blixard*'; grep blixard /etc/passwd /etc/group /etc/subuid /etc/subgid || :)
[ -z "$left" ] || fail "left after the purge: $left"
echo "systemd: a VM outlived restart and death of netd, names, agent, guard and node, and nothing is left after the purge"
