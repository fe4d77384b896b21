# shellcheck shell=sh disable=SC2154 # the caller sets `tests`
# Functions that run commands on the second host of a rig, and reboot it. To be sourced after commands.sh. The
# variable `tests` must name this folder. The variable `second` may name another host.
second=${second:-rig1}
on() { timeout 1200 ssh -n "$second" "$@"; }
report() { timeout 300 ssh -n "$second" ". $tests/commands.sh; report"; }
# A connection that was open before the reboot would hang.
boot_id() { timeout 120 ssh -n -o ControlPath=none "$second" cat /proc/sys/kernel/random/boot_id; }
has_rebooted() { this_boot=$(boot_id) && [ "$this_boot" != "$last_boot" ]; }

# The first use of some features of the kernel may hang an emulated host. The rig avoids that only when it
# boots a host itself, see `hold.sh`.
prepare_reboots() {
    try on "cp $tests/rig/src/hold.sh /root/ && printf '%s\n' >/etc/systemd/system/hold.service \
        '[Unit]' 'Before=blixard-netd.service blixard-guard.service blixard-agent.service' \
        '[Service]' Type=oneshot RemainAfterExit=yes 'ExecStartPre=/bin/udevadm settle' 'ExecStart=-/bin/sh /root/hold.sh' \
        '[Install]' WantedBy=multi-user.target && systemctl enable hold.service"
}

# Reboots the host, and waits until it accepts commands again.
reboot_host() {
    last_boot=$(boot_id) || fail "ssh: exit code $?"
    step "$ systemctl reboot"
    timeout 120 ssh -n "$second" systemctl reboot || :
    wait_for_boot "$last_boot"
}

# wait_for_boot ID-OF-LAST-BOOT
wait_for_boot() {
    last_boot=$1
    soon 1200 has_rebooted
    ssh -O exit "$second" 2>/dev/null || :
}
