#!/bin/sh
# Gives several hosts on one machine a stand-in for the kernel's RBD client each.
#   host.sh boot               becomes a host's client, and prints "ready". Killing it is the loss of the host
#   host.sh run PID COMMAND    becomes the command, on the host whose client has this process id
set -eu
here=$(cd "$(dirname "$0")" && pwd)
case ${1:-} in
boot) exec unshare --mount --propagation slave /usr/bin/python3 -B "$here/krbd.py" ;;
run)
    pid=$2
    shift 2
    PATH=$here/bin:$PATH exec nsenter --target "$pid" --mount --wd="$PWD" "$@"
    ;;
*) sed -n '3,4s/^# */usage: /p' "$0" >&2; exit 2 ;;
esac
