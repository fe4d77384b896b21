# shellcheck shell=sh source-path=SCRIPTDIR/.. disable=SC2154 # the files share variables
# shellcheck disable=SC2016 # Markdown, and scripts for other shells
# Repairs of one host, from several pages of the manual. All of them happen on rig0, which
# has no thin pool otherwise. Each step first undoes what a failed run has left.
. "$tests/operations/checks.sh"

state=/var/lib/blixard/agent
# Stands for the file system that should be mounted at the state folder.
unmounted=/var/lib/blixard/unmounted
drop_ins=/etc/systemd/system/blixard-guests.service.d
disk=/var/tmp/repairs-pool
# No template fits into this. Each one would cost another boot.
no_templates='templates_mib = 64'

next_step_here() { documented rig0 how-to/troubleshoot.md "$@"; }
agent_works() { soon 120 has 'MiB are free' blixard doctor; }

# restart_agent SETTINGS
restart_agent() {
    configure rig0 agent.toml "$1"
    try systemctl restart blixard-agent
    agent_works
}

# remove_devices TARGET...: removes the devices of the pool that have these targets of device mapper.
remove_devices() {
    for target in "$@"; do
        for mapped in $(dmsetup ls --target "$target" | grep -o '^blixard-[0-9a-z-]*'); do
            try dmsetup remove --retry "$mapped"
        done
    done
}

# Undoes all faults. The VM `patient` stays, so that the next step need not boot another one.
undo_faults() {
    try systemctl start blixard-netd.socket
    if [ -d $drop_ins ]; then try systemctl revert blixard-guests; fi
    if [ -d $unmounted ]; then
        try systemctl stop blixard-agent
        while mountpoint -q $state; do try umount -l $state; done
        try rm -rf $state
        try mv $unmounted $state
    fi
    restart_agent "$no_templates"
    remove_vms in-pool
    remove_devices thin thin-pool linear
    if [ -e $disk ]; then
        for attached in $(losetup -n -O NAME -j $disk); do try losetup -d "$attached"; done
        rm $disk
    fi
}

# has_its_disk VM: waits until the VM runs, and reads what `create_vm` has written.
has_its_disk() {
    try blixard wait --for ready --timeout 300s "$1"
    is "$1" blixard exec "$1" cat /marker
}

# create_vm NAME: the workload ignores SIGTERM, so only a time limit ends the VM.
create_vm() {
    remove_vms "$1"
    rm -f "$folder/marked-$1"
    soon 120 blixard run -d --name "$1" --constraint node=rig0 --on-node-loss wait --restart no -m 128M \
        --disk 64M --wait none busybox sh -c 'trap "" TERM; sleep 100000'
    try blixard wait --for ready --timeout 300s "$1"
    try blixard exec "$1" sh -c "echo $1 >/marker && sync"
    touch "$folder/marked-$1"
}

patient_exists() {
    { [ -e "$folder/marked-patient" ] && blixard inspect patient >/dev/null 2>&1; } || create_vm patient
}
patient_runs() {
    patient_exists
    vm_is patient '.phase == "running"' >/dev/null || try blixard start --wait none patient
    has_its_disk patient
}
patient_is_stopped() {
    patient_exists
    try blixard stop -t 0 patient
}

# Prints how many MiB `df` shows more than `du`. Nothing outside of /var changes meanwhile.
hidden_mib() {
    sync
    echo $(($(df -m --output=used /var | tail -n 1) - $(du -sxm /var 2>/dev/null | cut -f 1)))
}
# hidden_space_has_grown OPERATOR MIB
hidden_space_has_grown() {
    grown=$(($(hidden_mib) - hidden_before))
    echo "it has grown by $grown MiB"
    test "$grown" "$@"
}

templates_take_hidden_space() {
    mentions how-to/troubleshoot.md '`df` shows more use than `du`'
    undo_faults
    remove_vms patient
    restart_agent ''
    hidden_before=$(hidden_mib)
    create_vm patient
    soon 180 has 'template made' log_of rig0 blixard-agent
    soon 30 hidden_space_has_grown -ge 20

    mentions how-to/troubleshoot.md '`templates_mib` limits them'
    patient_is_stopped
    restart_agent "$no_templates"
    patient_runs
    soon 30 hidden_space_has_grown -lt 20
    try lacks 'template made' log_of rig0 blixard-agent
}

# Prints what `blixard-guests` runs when the host shuts down.
stop_commands() {
    systemctl show -P ExecStop blixard-guests |
        grep -o '/usr/libexec/blixard/blixard-agent .* --within [0-9]*'
}

# `systemctl edit` needs a terminal, which `script` provides.
shorten_the_shutdown() {
    block how-to/reboot-hosts.md TimeoutStopSec= 300=5 320=25 >"$folder/limit.conf"
    mentions how-to/reboot-hosts.md 'sudo systemctl edit blixard-guests'
    # Newer versions of systemd pass a line number before the file.
    echo "shift \$((\$# - 1)); cp $folder/limit.conf \"\$1\"" >"$folder/editor"
    try on rig0 "script -qec \"sudo SYSTEMD_EDITOR='sh $folder/editor' systemctl edit blixard-guests\" \
        /dev/null"
}

the_limit_of_a_shutdown_is_changed() {
    undo_faults
    patient_runs
    boot=$(blixard exec patient cat /proc/sys/kernel/random/boot_id)
    default=$(stop_commands)
    shorten_the_shutdown
    is "$(filled "$default" '--within 90=--within 5')" stop_commands
    is 25s systemctl show -P TimeoutStopUSec blixard-guests
    # The new command must do nothing either while the host keeps running.
    try systemctl restart blixard-guests
    is "$boot" blixard exec patient cat /proc/sys/kernel/random/boot_id
}

# rig0 runs this script and cannot reboot. Its agent ends the VMs as for a shutdown, and starts again.
as_after_a_reboot() {
    try timeout 60 sh -c "$(stop_commands)"
    restart_agent "$no_templates"
}

a_vm_is_stopped_after_a_shutdown() {
    mentions how-to/troubleshoot.md 'it is stopped after a reboot of its host'
    undo_faults
    patient_runs
    try blixard update --restart no patient
    shorten_the_shutdown
    start=$(field_of patient .start)
    as_after_a_reboot
    soon 60 vm_is patient '.phase == "stopped" or .phase == "failed"'
    # The first pause of a restart policy is one second.
    sleep 3
    is "$start" field_of patient .start

    try next_step_here 'blixard update --restart after-boot VM' VM=patient
    try next_step_here 'blixard start VM' VM=patient
    has_its_disk patient
    start=$(field_of patient .start)
    as_after_a_reboot
    soon 120 vm_is patient ".start > $start and (.phase == \"starting\" or .phase == \"running\")"
}

a_vm_stays_preparing() {
    mentions how-to/troubleshoot.md 'it stays `preparing`'
    undo_faults
    patient_is_stopped
    # An agent looks for netd when it starts, and then once a minute.
    try systemctl stop blixard-netd.socket blixard-netd
    try systemctl restart --job-mode=ignore-dependencies blixard-agent
    soon 60 has 'netd cannot be reached' blixard doctor
    try blixard start --wait none patient
    soon 60 holds '.[0] | .phase == "preparing" and (.reason // "" | contains("netd cannot be reached"))' \
        next_step_here 'blixard inspect VM' VM=patient
    remedy='sudo systemctl start blixard-netd.socket'
    try has "$remedy" next_step_here 'sudo blixard doctor'
    try on rig0 "$remedy"
    soon 120 vm_is patient '.phase == "starting" or .phase == "running"'
}

# systemd creates an empty folder for the agent, as it does after a boot without the file system.
a_missing_folder_is_mounted() {
    undo_faults
    patient_is_stopped
    try systemctl stop blixard-agent
    try mv $state $unmounted
    try systemctl start blixard-agent
    agent_works
    try blixard start --wait none patient
    soon 120 vm_is patient '.phase == "failed" and (.reason // "" | contains("state folder mounted?"))'

    mentions how-to/repair.md 'Stop the service, mount the folder, and start the service again.'
    try systemctl stop blixard-agent
    try mount --bind $unmounted $state
    try systemctl start blixard-agent
    agent_works
    try documented rig0 how-to/repair.md 'blixard start VM' VM=patient
    has_its_disk patient
    remove_vms patient
}

# Sets `device` to an empty disk of the smallest size, and `pool_settings` to the settings that use it.
new_disk() {
    undo_faults
    truncate -s 256M $disk
    device=$(losetup --find --show $disk)
    pool_settings="$no_templates
        $(block how-to/use-a-thin-pool.md 'pool = ' "/dev/disk/by-id/nvme-…=$device")"
}

vm_in_new_pool() {
    new_disk
    restart_agent "$pool_settings"
    create_vm in-pool
    try has blixard- dmsetup ls --target thin
}

# damage_metadata [--counts]
damage_metadata() {
    try systemctl stop blixard-agent
    remove_devices thin thin-pool
    try python3 "$tests/operations/damage_pool.py" /dev/mapper/blixard-*-metadata "$@"
    try systemctl start blixard-agent
    soon 120 has "the metadata of the thin pool on $device needs a check" blixard doctor
}

pool_is_writable() {
    agent_works
    try has ' rw ' dmsetup status --target thin-pool
    try lacks needs_check dmsetup status --target thin-pool
}

damaged_metadata_is_repaired() {
    vm_in_new_pool
    try blixard stop -t 0 in-pool
    damage_metadata
    try as_written rig0 how-to/use-a-thin-pool.md thin_check
    pool_is_writable

    damage_metadata --counts
    refused as_written rig0 how-to/use-a-thin-pool.md thin_check >"$folder/checked"
    # thin-provisioning-tools before 1.0 have the first message.
    try grep -e 'bad checksum' -e 'Fatal errors in data space map' "$folder/checked"
    exits_with 3 systemctl is-active blixard-agent
    try as_written rig0 how-to/use-a-thin-pool.md thin_repair
    pool_is_writable
    try blixard start --wait none in-pool
    has_its_disk in-pool
    is written blixard exec in-pool sh -c 'echo written >/file && sync && echo 3 >/proc/sys/vm/drop_caches &&
        cat /file'
    rm /root/metadata.damaged /root/metadata.repaired
}

# A volume of the host fills the pool, because a guest would need minutes for that.
a_full_pool_pauses_a_vm() {
    mentions how-to/troubleshoot.md 'it is `paused`'
    vm_in_new_pool
    pool=$(dmsetup ls --target thin-pool | grep -o '^blixard-[0-9a-f]*-pool')
    try dmsetup message "$pool" 0 'create_thin 60000'
    try dmsetup create blixard-filler --table "0 1048576 thin /dev/mapper/$pool 60000"
    refused dd if=/dev/zero of=/dev/mapper/blixard-filler bs=1M count=256 oflag=direct
    # The restart of the agent may end this command.
    blixard exec in-pool dd if=/dev/urandom of=/file bs=1M count=2 conv=fsync >/dev/null 2>&1 &
    writer=$!
    soon 60 holds '.[0] | .phase == "paused" and (.reason // "" | contains("no room"))' \
        next_step_here 'blixard inspect VM' VM=in-pool
    try has 'cannot be written, because it is full' blixard doctor

    mentions how-to/use-a-thin-pool.md 'enlarge the partition or logical volume and restart the agent'
    try truncate -s 512M $disk
    try losetup --set-capacity "$device"
    restart_agent "$pool_settings"
    soon 120 vm_is in-pool '.phase == "running"'
    wait "$writer" || :
    soon 60 blixard exec in-pool dd if=/dev/urandom of=/file bs=1M count=2 conv=fsync
    try lacks 'I/O error' blixard exec in-pool dmesg
}

refusal_of_agent() { journalctl -q -o cat -u blixard-agent --since "@$since" | grep -F 'it is not empty'; }

disks_are_erased() {
    new_disk
    mentions how-to/use-a-thin-pool.md 'the agent refuses it and says how to empty it'
    try mkfs.ext4 -q "$device"
    configure rig0 agent.toml "$pool_settings"
    since=$(date +%s)
    try systemctl restart --no-block blixard-agent
    soon 60 refusal_of_agent
    try systemctl stop blixard-agent
    advice=$(refusal_of_agent | grep -o 'blkdiscard .* DISK' | tail -n 1)
    try on rig0 "$(filled "$advice" "DISK=$device")"
    restart_agent "$pool_settings"
    try has blixard- dmsetup ls --target thin-pool

    # The manual asks for a reboot because the devices of the pool keep the disk busy.
    mentions how-to/install.md 'with `--zeroout` if the device cannot discard'
    restart_agent "$no_templates"
    try has busy documented rig0 how-to/install.md 'sudo blkdiscard DEVICE' "DEVICE=--zeroout $device"
    remove_devices thin thin-pool linear
    exits_with 1 cmp -s -n 256M "$device" /dev/zero
    try documented rig0 how-to/install.md 'sudo blkdiscard DEVICE' "DEVICE=--zeroout $device"
    try cmp -n 256M "$device" /dev/zero
}

clean_up() {
    undo_faults
    remove_vms patient
    restore_settings rig0
    try systemctl restart blixard-agent
    agent_works
}
