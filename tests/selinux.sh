#!/bin/sh
# Checks on a disposable host (the rig) that `blixard doctor` reports wrong labels of SELinux, and that the
# command of the manual repairs them.
#   selinux.sh prepare RIG FOLDER      on this machine: the tools and Debian's policy; needs apt
#   selinux.sh run PACKAGE FOLDER      in the rig, with the same FOLDER and the source tree as /opt/source
#
# The host's kernel has SELinux without a policy. The test loads one, and labels only the programs of Blixard.
# All processes stay in one domain that the policy does not restrict. So the test does not show that the
# services run under the rules of a distribution.
set -eu
tests=$(cd "$(dirname "$0")" && pwd)
. "$tests/debian-packages.sh"

# An emulated host would need many minutes to compile the policy. The tools run from their unpacked packages,
# so that nothing is installed on this machine.
compile_policy() {
    root=$out/root
    rm -rf "$root"
    mkdir "$root"
    (cd "$root" && own_apt download selinux-policy-default)
    for package in "$root"/*.deb "$out"/var/cache/apt/archives/*.deb; do dpkg-deb -x "$package" "$root"; done
    cat >"$root/etc/selinux/semanage.conf" <<EOF
module-store = direct
expand-check = 0
policy-version = 33
compiler-directory = $root/usr/libexec/selinux/hll
[setfiles]
path = $root/sbin/setfiles
args = -q -c \$@ \$<
[end]
[sefcontext_compile]
path = $root/usr/sbin/sefcontext_compile
args = \$@
[end]
EOF
    # `doctor` looks at labels only where SELinux is enforced. Without these rules, that would stop a host
    # whose disk has no labels.
    printf '(typepermissive %s)\n' kernel_t unlabeled_t >"$root/rig.cil"
    "$root/usr/sbin/semodule" -p "$root" -n -s default -i "$root/rig.cil" \
        "$root"/usr/share/selinux/default/*.pp.bz2
    # The compiled patterns suit only the libraries of this machine.
    tar -C "$root" --exclude='*.bin' -cf "$out/policy.tar" etc/selinux/default
    rm -rf "$root"
}

if [ "$1" = prepare ]; then
    download_packages "$2" "$3" policycoreutils
    compile_policy
    exit
fi
[ "$1" = run ]
shift

. "$tests/commands.sh"
. "$tests/operations/common.sh"
folder=/tmp hosts=rig0
programs=/usr/libexec/blixard

# Prints what `doctor` says about SELinux. Its exit code depends on other checks too.
finding() {
    blixard doctor "$@" -o json | jq -r '.. | objects | select(.check == "SELinux") | .state, .found, .fix // empty'
}
is_reported() {
    warning="warning
$1 has a wrong label: systemd may be unable to start the services
restorecon -R $programs"
    is "$warning" finding
    soon 120 has "$warning" finding --cluster
}
is_repaired() {
    try documented rig0 how-to/install.md "sudo restorecon -R $programs"
    is system_u:object_r:bin_t:s0 stat -c %C $programs/blixard-agent
    is "ok
the programs have the labels of the policy" finding
}

install_downloaded "$2"
try dpkg -i "$1" </dev/null
try tar -C / -xf "$2/policy.tar" --no-same-owner --no-overwrite-dir
mountpoint -q /sys/fs/selinux || try mount -t selinuxfs selinuxfs /sys/fs/selinux
try load_policy
try setenforce 1

# The programs were installed before the policy, so they have no labels.
is_reported $programs
is_repaired
# A file that is moved from a home folder keeps its label.
try chcon -t user_home_t $programs/blixard-agent
is_reported $programs/blixard-agent
is_repaired
step "selinux: doctor reports wrong labels, and restorecon repairs them"
