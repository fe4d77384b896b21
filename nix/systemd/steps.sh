# shellcheck shell=sh
# Functions that prepare a host for Blixard, start it and remove it. install.sh and the scripts of the
# packages contain them.

libexec=/usr/libexec/blixard
# What starts and stops services. Packages of Debian ask the host's policy-rc.d.
invoke=${invoke:-systemctl}

booted() { [ -d /run/systemd/system ]; }

# Runs a command that configures the host's network. rpm's plugin `unshare` gives each script of a package an
# empty network namespace, so systemd must run the command then.
in_host_network() {
    if [ "$(readlink /proc/self/ns/net)" = "$(readlink /proc/1/ns/net)" ]; then
        "$@"
    else
        systemd-run --quiet --wait --collect -- "$@" || echo "blixard: $1 has failed; see journalctl -e" >&2
    fi
}

# Units that start by themselves.
enabled_units() { (cd /usr/lib/systemd/system && grep -l '^\[Install\]' blixard-*); }

prepare_host() {
    create_settings
    systemd-sysusers blixard.conf
    reserve_uids
    leave_old_places
    booted || return 0
    systemd-tmpfiles --create blixard.conf
    # Read all sysctl files in their order, so that settings of the operator are kept.
    # shellcheck disable=SC2046 # a list of words
    in_host_network /usr/lib/systemd/systemd-sysctl \
        $(sed -n 's/^-*\([a-z][^ =]*\).*/--prefix=\1/p' /usr/lib/sysctl.d/60-blixard.conf | tr . /) || :
    reload_others
}

# Creates missing settings. The package managers do not know them as configuration files, because they would
# ask about those that exist, or replace them.
create_settings() {
    [ -d /etc/blixard ] || install -d -m 755 /etc/blixard
    for file in /usr/share/blixard/settings/*; do
        [ -e "/etc/blixard/${file##*/}" ] || install -m 644 "$file" /etc/blixard/
    done
}

# Has other programs read their new files about Blixard's interfaces.
reload_others() {
    # A reload of firewalld drops rules that were set without --permanent, so it happens only once.
    if systemctl -q is-active firewalld.service && ! firewall-cmd --get-zones | tr ' ' '\n' | grep -qx blixard; then
        firewall-cmd --quiet --reload || :
    fi
    ! systemctl -q is-active NetworkManager.service || systemctl reload NetworkManager.service || :
    ! systemctl -q is-active systemd-networkd.service || networkctl reload || :
}

# Reserves a range of user ids for VMs as subordinate ids, so that no other user gets them. The agent reads
# the range there. Its owner is a user without processes, because newuidmap lets its processes use them. A
# host that has VMs keeps the ids of earlier versions.
reserve_uids() {
    ! grep -qs '^blixard-vms:' /etc/subuid || return 0
    touch /etc/subuid /etc/subgid
    count=10000 uid=700000
    if [ ! -d /var/lib/blixard/agent ]; then
        uid=$({ cat /etc/subuid /etc/subgid; sed 's/^\([^:]*\):[^:]*:\([^:]*\):.*/\1:\2:1/' /etc/passwd; } | free_range $uid $count)
    fi
    usermod --add-subuids "$uid-$((uid + count - 1))" --add-subgids "$uid-$((uid + count - 1))" blixard-vms
}

# free_range FIRST COUNT: the first COUNT ids from FIRST on that none of the lines USER:FIRST:COUNT has.
free_range() {
    awk -F: -v first="$1" -v count="$2" '
        BEGIN { n = 0 }
        $3 > 0 { from[n] = $2; to[n++] = $2 + $3 }
        END {
            do {
                moved = 0
                for (i = 0; i < n; i++) if (from[i] < first + count && first < to[i]) { first = to[i]; moved = 1 }
            } while (moved)
            printf "%.0f\n", first
        }'
}

# Earlier versions had their programs in /usr/lib/blixard and their units in /etc/systemd/system, where these
# would replace the new ones.
leave_old_places() {
    if [ ! -L /usr/lib/blixard ]; then
        rm -rf /usr/lib/blixard
        ln -s ../libexec/blixard /usr/lib/blixard
    fi
    for unit in /etc/systemd/system/blixard-*.service; do
        grep -qs '^ExecStart=/usr/lib/blixard/' "$unit" || continue
        rm -f "$unit" "/etc/systemd/system/multi-user.target.wants/${unit##*/}"
        rm -f /etc/systemd/system/blixard-netd.socket /etc/systemd/system/sockets.target.wants/blixard-netd.socket
    done
}

ask_node() { timeout 15 /usr/bin/blixard -H unix:///run/blixard/node.sock "$@" 2>/dev/null; }

# Sets `own_node` if this host runs a node of a cluster, and `announced_until` to the Unix time at which an
# earlier announcement of its reboot ends.
find_own_node() {
    own_node=""
    systemctl -q is-active blixard-node.service && [ "$(ask_node -q node ls | wc -l)" -gt 1 ] || return 0
    own_node=$(ask_node -o json version | sed -n 's/^ *"node": "\(.*\)",*$/\1/p')
    announced_until=$(ask_node node show "$own_node" | sed -n 's/^    "expected_by_ms": \([0-9]*\)[0-9]\{3\},*$/\1/p')
}

# announce_absence SECONDS: keeps the VMs of this host in place for that time, or as long as was announced.
announce_absence() {
    [ -n "$own_node" ] || return 0
    left=$((${announced_until:-0} - $(date +%s)))
    ask_node node reboot --for "$((left > $1 ? left : $1))s" "$own_node" >/dev/null
}

# Starts what does not run, and restarts the daemons. VMs keep running.
restart_services() {
    # Allow a new start of units that systemd gave up, because the programs installed before did not run.
    systemctl reset-failed 'blixard-*' 2>/dev/null || :
    find_own_node
    announce_absence 600 || echo "blixard: cannot announce the restart; VMs may move if it outlasts the lease" >&2
    # Restart one after the other. The guard and the agent stand in for each other.
    $invoke restart blixard-netd.socket blixard-guard.service
    # These restart their services too, if those run.
    $invoke restart blixard-docker.socket
    [ ! -e $libexec/blixard-link ] || $invoke restart blixard-link.socket
    [ ! -e $libexec/blixard-rbd ] || $invoke restart blixard-rbd.socket
    # The node looks at its start whether the name server runs.
    $invoke restart blixard-names.service
    $invoke restart blixard-netd.service blixard-agent.service
    # At once, because the agent takes no plan from a node of another version.
    $invoke restart blixard-node.service
    ! systemctl -q is-active blixard-sandbox.service || $invoke restart blixard-sandbox.service
    # Only a node that works can shorten the time. The leader may not have its heartbeats yet.
    announce_absence 15 || :
    # shellcheck disable=SC2046 # a list of words
    $invoke start $(enabled_units)
}

# Stops the VMs cleanly, then the services, and removes networks. The disks of the VMs are kept.
stop_everything() {
    booted || return 0
    ! systemctl -q is-active blixard-agent.service ||
        $libexec/blixard-agent --config /etc/blixard/agent.toml shutdown --within 60 || :
    # blixard-rbd stops with its socket, and unmaps the images of the VMs.
    # shellcheck disable=SC2046 # a list of words
    $invoke stop $(enabled_units) blixard-netd.service blixard-sandbox.service || :
    # systemd lists a unit that has failed even when its file is gone.
    systemctl reset-failed 'blixard-*' 2>/dev/null || :
    # VMs outlive an agent that did not run.
    vms=/sys/fs/cgroup/blixard
    if [ -d $vms ]; then
        echo 1 >$vms/cgroup.kill 2>/dev/null || :
        for _ in 1 2 3 4 5 6 7 8 9 10; do
            ! grep -qs '^populated 1' $vms/cgroup.events || { sleep 0.5; continue; }
            find $vms -depth -type d -exec rmdir {} + 2>/dev/null || :
            break
        done
    fi
    in_host_network $libexec/blixard-netd --clear || :
    ! command -v dmsetup >/dev/null || deactivate_pools
}

# Releases the device of a thin pool. Its data stays, and the next agent activates the pool again.
deactivate_pools() {
    # An agent that still runs relies on the device numbers of its pool.
    ! grep -qsx blixard-agent /proc/[0-9]*/comm || return 0
    devices=$(dmsetup ls 2>/dev/null | awk '{ print $1 }')
    # Each kind of device keeps the next one open.
    for kind in '[0-9]+' pool 'data|metadata'; do
        for device in $(echo "$devices" | grep -xE "blixard-[0-9a-f]{16}-($kind)"); do
            dmsetup remove --retry "$device" || :
        done
    done
}

# Removes what prepare_host has created. Data stays, and so do the users and the reserved ids that own it.
forget_settings() {
    rm -rf /run/blixard /run/blixard-node /etc/blixard /var/lib/blixard-sandbox /var/lib/private/blixard-sandbox
    rm -f /etc/systemd/system/*.wants/blixard-sandbox.service
    # `blixard doctor --fix` writes these.
    rm -f /etc/sysctl.d/99-zz-blixard.conf /etc/modules-load.d/blixard.conf
    rm -f /etc/NetworkManager/conf.d/99-blixard.conf /etc/systemd/network/00-blixard.network
    rmdir /var/lib/blixard 2>/dev/null || :
    if [ -e /var/lib/blixard ]; then
        cat >&2 <<'TEXT'
blixard: the disks of VMs, the volumes and the node's state stay in /var/lib/blixard. To delete them for good:
    rm -rf /var/lib/blixard
    for user in blixard blixard-docker blixard-link blixard-names blixard-net blixard-vms; do userdel $user; done
TEXT
        return 0
    fi
    for user in blixard blixard-docker blixard-link blixard-names blixard-net blixard-vms; do
        ! getent passwd $user >/dev/null || userdel $user
        ! getent group $user >/dev/null || groupdel $user
    done
}
