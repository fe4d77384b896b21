#!/bin/sh
# Measures uploads and downloads through E2B's SDK for Python, in turns with `blixard cp` of the same file.
# It runs in the lab, after `sh tests/e2b.sh pinned`:
#   target/programs/blixard-lab --timeout 1800 'sh bench/sandbox-files.sh'
# RUNS=N sets the number of samples, and MIB=N the size of the file.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
. "$here/samples.sh"
sdk=pinned
# shellcheck source=tests/e2b/gateway.sh
. "$here/../tests/e2b/gateway.sh"
runs=${RUNS:-5} mib=${MIB:-100}
folder=$(mktemp -d)
trap '[ ! -e "$folder/samples" ] || show; rm -rf "$folder"' EXIT
head -c "${mib}M" /dev/urandom >"$folder/data"
id=$(python -c 'import e2b; print(e2b.Sandbox.create(timeout=3600, request_timeout=300).sandbox_id)')

# sdk WAY: prints the milliseconds of one transfer, without the start of Python.
sdk() {
    python - "$id" "$1" "$folder" <<'X'
import e2b, sys, time
files, way, folder = e2b.Sandbox.connect(sys.argv[1], request_timeout=600).files, *sys.argv[2:]
begin = time.monotonic()
with open(f"{folder}/data", "rb") as data, open(f"{folder}/back", "wb") as back:
    match way:
        case "upload of a stream": files.write("/data", data)
        case "upload of bytes": files.write("/data", data.read())
        case "download of a stream": back.writelines(files.read("/data", format="stream"))
        case "download of bytes": back.write(files.read("/data", format="bytes"))
print(round((time.monotonic() - begin) * 1000))
X
}
# peer WAY: the same with `cp`, over the same TLS port as the gateway.
peer() {
    case $1 in upload*) set -- "$folder/data" "$id:/data" ;; *) set -- "$id:/data" "$folder/back" ;; esac
    now
    begin=$now
    BLIXARD_TOKEN=$E2B_API_KEY blixard -q -H https://10.77.0.1:7440 cp "$@"
    now
    echo $((now - begin))
}
memory() { awk '/^VmHWM/ { print $2 / 1024 }' "/proc/$(systemctl show -P MainPID blixard-sandbox)/status"; }

add "highest memory of the gateway; peer: before the transfers, MiB" "" 1 "$(memory)"
for run in $(seq "$runs"); do
    for kind in "a stream" bytes; do
        for column in $((run % 2)) $((1 - run % 2)); do
            blixard exec "$id" sh -c 'rm -f /data; sync'
            for way in "upload of $kind" "download of $kind"; do
                rm -f "$folder/back"
                ms=$(if [ "$column" = 0 ]; then sdk "$way"; else peer "$way"; fi)
                add "$way, $mib MiB; peer: cp, ms" "ratio <= 1.3" "$column" "$ms"
                blixard exec "$id" sync
            done
            cmp "$folder/data" "$folder/back"
        done
    done
done
add "highest memory of the gateway; peer: before the transfers, MiB" "" 0 "$(memory)"
