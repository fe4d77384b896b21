#!/bin/sh
# Installs Blixard on this host and starts it. Run it again with newer programs to upgrade. VMs keep running
# meanwhile.
#   install.sh FOLDER-OF-PROGRAMS
#   install.sh                     in an unpacked release
#   install.sh --remove            removes Blixard; settings and disks of VMs stay
#   install.sh --purge             removes Blixard with its settings; disks of VMs stay
set -eu
umask 022
units=$(cd "$(dirname "$0")" && pwd)
usage() { sed -n 's/^#   /usage: /p' "$0" >&2; exit 2; }
[ $# -le 1 ] || usage
case ${1:-} in
--remove | --purge) ;;
-*) usage ;;
esac
[ "$(id -u)" = 0 ] || { echo "install.sh needs root: sudo sh $0 $*" >&2; exit 1; }
. "$units/files.sh"
. "$units/steps.sh"

case ${1:-} in
--remove | --purge)
    if [ -d "$libexec" ]; then
        stop_everything
        # shellcheck disable=SC2046 # a list of words
        systemctl -q disable $(enabled_units) || :
        remove_files
        rm -rf /run/blixard /run/blixard-node
    fi
    [ "$1" = --remove ] || forget_settings
    ! booted || systemctl daemon-reload
    exit
    ;;
esac

if [ $# -gt 0 ]; then
    tree=$(mktemp -d)
    trap 'rm -rf "$tree"' EXIT
    make_tree "$(cd "$1" && pwd)" "$tree"
    # The VMM's front end for developers. No service needs it.
    [ ! -e "$1/blixard-vmm-run" ] || cp "$1/blixard-vmm-run" "$tree$libexec/"
elif [ -d "$units/tree" ]; then
    tree=$units/tree
else
    echo "usage: install.sh FOLDER-OF-PROGRAMS (make release builds them)" >&2
    exit 2
fi
copy_tree "$tree"
prepare_host
# `enable` also makes systemd read the new units.
# shellcheck disable=SC2046 # a list of words
systemctl -q enable $(enabled_units)
restart_services
echo "blixard is installed; members of the group blixard may use it. To check the host: blixard doctor"
