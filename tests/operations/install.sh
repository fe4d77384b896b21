# shellcheck shell=sh source-path=SCRIPTDIR/.. disable=SC2154 # the files share variables
# shellcheck disable=SC2016 # Markdown, and scripts for other shells
# The installation of the manual: rig0 from the Debian package, rig1 from the
# tarball, and rig2 unattended. It leaves three voters without VMs, the kernel `default` and the image
# `busybox`.
. "$tests/operations/hosts.sh"

# apt gets the answer that an operator would type. It has no sources, because the hosts reach none.
hosts_are_prepared() {
    try on_all "printf '%s\n' >/etc/apt/apt.conf.d/90operations 'APT::Get::Assume-Yes \"true\";' \
        'Dir::Etc::SourceList \"/dev/null\";' 'Dir::Etc::SourceParts \"/dev/null\";'"
    mentions how-to/install.md 'create `/etc/blixard/node.toml` with'
    for host in rig0 rig1; do
        try on $host "mkdir -p /etc/blixard
            systemctl set-environment BLIXARD_NODE_SMALL_DEFAULTS=true
            printf 'election-timeout = 1000\nlease = 20000\n' >/etc/blixard/node.toml"
    done
    # The lab sets variables for its agents. `sudo blixard doctor` needs them too.
    [ "$place" = rig ] || try on_all 'systemctl show-environment | grep ^BLIXARD_ >/etc/lab-environment
        echo "Defaults env_file=/etc/lab-environment" >/etc/sudoers.d/lab'
    # `kernel import` prefers the files of the package blixard-guest-kernel. These links give it the rig's
    # guest kernel, which has far fewer modules to import than the host's.
    try on rig0 'mkdir -p /usr/lib/blixard-guest-kernel; cd /usr/lib/blixard-guest-kernel
        ln -sfn /boot boot; ln -sfn /lib lib; ls /lib/modules | grep cloud >release'
}

from_the_debian_package() { install_deb rig0 1.0; }
from_the_tarball() {
    try on rig1 "ln -sf $packages/blixard-1.0-x86_64.tar.gz ."
    try documented rig1 how-to/install.md \
        'tar -xf blixard-VERSION-x86_64.tar.gz && sudo sh blixard-VERSION-x86_64/install.sh' VERSION=1.0
    soon 120 on rig1 'blixard ps'
}
packages_are_installed() {
    together from_the_debian_package from_the_tarball
    soon 120 holds '.lease_ms == 20000' cluster status
}

the_first_host_is_checked() {
    id anna >/dev/null 2>&1 || try useradd anna
    has blixard id -nG anna >/dev/null || refused sudo -u anna blixard ps
    try as_written rig0 how-to/install.md 'sudo blixard doctor' '$USER=anna'
    try blixard kernel inspect default
}

a_user_imports_an_image() {
    try sudo -u anna blixard image import - --common --name busybox </opt/images/busybox.tar
}

a_user_runs_a_first_vm() {
    is hello timeout 600 sudo -u anna blixard run --rm --memory 96M --disk 64M busybox echo hello
    soon 60 holds 'length == 0' ps -a
}

a_second_host_joins() {
    # The default route of the rig's hosts does not lead to the others.
    holds .cluster cluster status >/dev/null ||
        try documented rig0 how-to/add-and-remove-hosts.md \
            'sudo blixard cluster init --address ADDRESS:PORT' \
            ADDRESS=10.77.0.1 PORT=7440
    if ! is_listed rig1; then
        new_join_token
        try documented rig1 how-to/add-and-remove-hosts.md 'sudo blixard join TOKEN' "TOKEN=$token"
    fi
    soon 120 on rig1 'blixard image inspect busybox'
}

a_third_host_joins_unattended() {
    token=unused
    is_listed rig2 || new_join_token
    try user_data rig2 c "$token"
    soon 120 holds '.[0].labels.zone == "c"' node show rig2
    # A second run, as at the next boot, must not bring the token back.
    try user_data rig2 c "$token"
    try on rig2 '[ ! -e /etc/blixard/node.env ]'
}

the_third_host_has_a_pool() { soon 120 has 'thin pool on /dev/vdb' on rig2 'blixard doctor'; }

three_hosts_vote() {
    # Each agent fetches kernel, initramfs, modules and image. That keeps all processors busy.
    for host in $hosts; do
        soon 600 on "$host" '[ "$(ls /var/lib/blixard/agent/blobs | grep -vc incoming)" -ge 4 ]'
    done
    soon 300 cluster_is_whole
    soon 120 holds 'all(.leased) and (map(.address) | sort) == [range(1; 4) | "10.77.0.\(.):7440"]' node ls
    soon 120 has '"ready"' documented rig0 how-to/install-in-a-cloud.md \
        'curl -k https://ADDRESS:7440/health/ready' \
        ADDRESS=10.77.0.3
    soon 120 documented rig0 how-to/install-in-a-cloud.md 'sudo blixard doctor --cluster'
}
