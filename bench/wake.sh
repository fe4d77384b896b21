#!/bin/sh
# Measures the time to the first HTTP answer of a sleeping VM, in turns with a warm start of the same server.
# Needs root on a disposable host of the rig or the lab, with a node that is ready.
#   wake.sh FOLDER-OF-IMAGES
# RUNS=N sets the number of samples.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
. "$here/../tests/commands.sh"
. "$here/samples.sh"
[ $# = 1 ] || { echo "usage: wake.sh FOLDER-OF-IMAGES" >&2; exit 2; }
[ -e /etc/rig/segment ] || { echo "run this in the rig or the lab: see bench/README.md" >&2; exit 2; }
runs=${RUNS:-9} server='echo hello >/dev/shm/page; exec httpd -f -h /dev/shm'
folder=$(mktemp -d)
# Also after a failure: an emulated host takes long for what was measured until then.
trap '[ ! -e "$folder/samples" ] || show; rm -rf "$folder"' EXIT

# first_answer PORT [COMMAND...]: sets `ms` to the time until the page has arrived. With a command, the time
# begins at its start, and connections are tried until one succeeds. Otherwise the first one must succeed.
first_answer() {
    ms=$(python3 - "$@" <<'X'
import socket, subprocess, sys, time
address, command = ("127.0.0.1", int(sys.argv[1])), sys.argv[2:]
begin = time.monotonic()
started = command and subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
while True:
    link = socket.socket()
    # TCP would repeat a lost SYN only after a second.
    link.settimeout(0.1 if started else 300)
    try:
        link.connect(address)
        break
    except OSError as error:
        if not started or started.poll() or time.monotonic() > begin + 300:
            raise
        link.close()
        time.sleep(0 if isinstance(error, socket.timeout) else 0.01)
link.settimeout(300)
link.sendall(b"GET /page HTTP/1.0\r\n\r\n")
if b"hello\n" not in link.makefile("rb"):
    sys.exit("the answer does not have the page")
print(round((time.monotonic() - begin) * 1000, 1))
sys.exit(started.wait() if started else 0)
X
    ) || fail "no answer at port $1"
}

# Sets `ms`, and fails if the start was cold.
start_warm() {
    first_answer 8081 blixard run -d --wait ready --name fresh -m 256M -p 8081:80 busybox sh -c "$server"
    blixard inspect fresh >"$folder/out"
    try blixard rm -f --wait fresh
    jq -e 'any(.[0].timing.steps[]?; .[0] == "template")' "$folder/out" >/dev/null
}

# No sample may overlap with a suspension, or with the preparation of a spare VMM.
settle() {
    # The node may not know yet that the VM has woken.
    sleep 5
    try blixard wait --for asleep --timeout 10m sleeper
    sleep 4
    blixard inspect sleeper | jq -e '.[0].asleep' >/dev/null || fail "the VM has woken without a request"
}

blixard kernel inspect default >/dev/null 2>&1 || import_kernel
blixard image inspect busybox >/dev/null 2>&1 || try blixard image import "$1/busybox.tar" --name busybox
tries=0
until start_warm; do
    tries=$((tries + 1))
    [ "$tries" -lt 10 ] || fail "no VM starts warm"
done
try blixard run -d --wait ready --name sleeper -m 256M -p 8080:80 --idle-suspend 5s busybox sh -c "$server"

row="first answer of a sleeping VM; peer: of a warm start, ms"
# The first turn is not counted.
for run in $(seq 0 "$runs"); do
    settle
    first_answer 8080
    woken=$ms
    settle
    start_warm || fail "a VM has started cold"
    step "first answer after $woken ms from sleep, and after $ms ms from a template"
    [ "$run" != 0 ] || continue
    add "$row" 1 0 "$woken"
    add "$row" 1 1 "$ms"
done
try blixard rm -f sleeper
