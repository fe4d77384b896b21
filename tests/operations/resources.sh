# shellcheck shell=sh source-path=SCRIPTDIR/.. disable=SC2154 # the files share variables
# shellcheck disable=SC2016 # Markdown, and scripts for other shells
# The manual on what a host gets from its surroundings: an HTTP proxy, and a disk for volumes.
. "$tests/operations/checks.sh"

# No server listens there, so only the proxy on rig0 has the image.
registry=10.77.0.2:5000

# The leader pulls, and only rig0 has the settings.
rig0_leads_with_new_settings() {
    start_server rig0
    restart_node rig0
    lead_from_rig0
}

# pulled_through_proxy CREDENTIALS
pulled_through_proxy() {
    soon 60 blixard pull $registry/app
    try grep -qa "^http://$registry/v2/app/manifests/latest $1 " "$requests"
    try blixard image rm $registry/app
}

a_pull_needs_the_proxy_of_node_env() {
    restore_settings rig0
    stop_server rig1
    configure rig0 node.toml "registries.plain-http = [\"$registry\"]"
    rig0_leads_with_new_settings
    try has "cannot connect to $registry" blixard pull $registry/app

    # The registry has no TLS, so the variable is HTTP_PROXY.
    example=HTTPS_PROXY=http://USER:PASSWORD@proxy.example:3128
    mentions how-to/configure-registries.md "$example"
    variable=$(filled "$example" HTTPS=HTTP USER=user PASSWORD=pass proxy.example:3128=127.0.0.1:5000)
    configure rig0 node.env "$variable"
    try documented rig0 how-to/configure-registries.md 'sudo chmod 600 /etc/blixard/node.env'
    rig0_leads_with_new_settings
    pulled_through_proxy "Basic $(printf user:pass | base64)"
    restore_settings rig0
}

a_pull_takes_the_proxy_of_node_toml() {
    blixard cluster ca >/etc/blixard/registry-ca.pem
    chmod 644 /etc/blixard/registry-ca.pem
    section=$(block how-to/configure-registries.md '[registries]' proxy.example:3128=127.0.0.1:5000 \
        "registry.example:5000=$registry" 10.0.0.0/8=192.0.2.0/24)
    configure rig0 node.toml '' "$section"
    rig0_leads_with_new_settings
    pulled_through_proxy None

    stop_server rig0
    restore_settings rig0
    rm /etc/blixard/registry-ca.pem
    restart_node rig0
}

# pool_has LEAST MOST: whether the doctor reports a size in this range of MiB for the volumes of rig1.
pool_has() {
    size=$(on rig1 'blixard doctor' | sed -n 's/.* of \([0-9]*\) MiB are free.*/\1/p')
    echo "the volumes have $size MiB"
    [ "$size" -gt "$1" ] && [ "$size" -le "$2" ]
}

# The disks of the rig cannot grow, so the pool is on a loop device. That stays until the rig ends.
a_pool_grows_below_a_running_vm() {
    remove_vms growing
    disk=$(on rig1 'mktemp /var/tmp/pool.XXXXXX')
    device=$(on rig1 "truncate -s 512M $disk; losetup --find --show $disk")
    setting=$(block how-to/use-a-thin-pool.md 'pool = ' "/dev/disk/by-id/nvme-…=$device")
    configure rig1 agent.toml "$setting"
    try on rig1 'systemctl restart blixard-agent'
    soon 120 pool_has 256 512
    run_vm growing rig1 --wait ready busybox sleep 100000
    try has blixard- on rig1 'dmsetup ls --target thin'
    try blixard exec growing sh -c 'echo in memory >/run/state; echo before >/file; sync'

    mentions how-to/use-a-thin-pool.md \
        'enlarge the partition or logical volume and restart the agent. VMs keep running.'
    try on rig1 "truncate -s 1G $disk; losetup --set-capacity $device; systemctl restart blixard-agent"
    soon 120 pool_has 512 1024
    soon 120 blixard exec growing true
    is 'in memory before after' blixard exec growing sh -c 'echo after >>/file; sync
        echo 3 >/proc/sys/vm/drop_caches; echo $(cat /run/state /file)'

    remove_vms growing
    restore_settings rig1
    try on rig1 "systemctl restart blixard-agent; rm $disk"
}
