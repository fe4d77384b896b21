#!/bin/sh
# Measures what users of VMs notice every day: a published port, the name of a new VM, whether `stats` slows a
# guest, and snapshots and clones of a large volume, on a file system with reflinks and in a thin pool. What
# is compared takes turns.
# Needs root on a disposable host with Debian's cloud kernel, and a disk that it erases.
#   daily.sh FOLDER-OF-IMAGES DISK [port|names|stats|copies]...      default: all
# RUNS=N sets the number of samples.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
. "$here/../tests/commands.sh"
. "$here/samples.sh"
runs=${RUNS:-7}

# timed ROW GOAL COLUMN ARGUMENT...: runs `blixard ARGUMENT...`, and stores its time. The first run is not
# counted.
timed() {
    row=$1 goal=$2 column=$3
    shift 3
    now
    begin=$now
    command blixard "$@" >"$folder/out" 2>&1 || fail "blixard $*: $(cat "$folder/out")"
    now
    [ "$run" = 0 ] || add "$row" "$goal" "$column" $((now - begin))
}

published_port() {
    step "throughput through a published port, and to the address of the VM"
    try blixard run -d --wait ready --name web -m 512M -p 8080:80 busybox \
        sh -c 'mkdir /www && dd if=/dev/zero of=/www/file bs=1M count=100 && exec httpd -f -h /www'
    address=$(blixard inspect web | jq -r '.[0].addresses[0]')
    soon 300 curl -sSf -m 60 -o /dev/null "http://$address/file"
    # One process fetches all, each over a new connection.
    set --
    run=0
    while [ "$run" -lt "$runs" ]; do
        set -- "$@" -o /dev/null http://127.0.0.1:8080/file -o /dev/null "http://$address/file"
        run=$((run + 1))
    done
    curl -sSf -m 600 -w '%{size_download} %{time_starttransfer} %{time_total}\n' "$@" >"$folder/speeds" ||
        fail "cannot fetch the file: $(cat "$folder/speeds")"
    awk '{ printf "published port; peer: address of the VM, MB/s\tratio >= 0.9\t%d\t%.1f\n",
        (NR + 1) % 2, $1 / ($3 - $2) / 1e6 }' "$folder/speeds" >>"$folder/samples"
    try blixard rm -f web
}

# A VM repeats its query from before the new VM exists until it gets an answer. The host sees when the answer
# leaves, and the VMM has recorded on the host's clock when the new VM was ready.
names() {
    step "names of new VMs"
    try blixard run -d --wait ready --name asker busybox sleep 1000000
    run=1
    while [ "$run" -le "$runs" ]; do
        vm=new-$run
        tcpdump -i any -nn -tt -l udp src port 53 >"$folder/answers" 2>"$folder/tcpdump" &
        sniffer=$!
        background=$sniffer
        soon 60 grep -q "listening on" "$folder/tcpdump"
        # The name server asks no other one about names of this form.
        blixard exec asker sh -c "until nslookup -type=a $vm.default.internal | grep -q ^Name; do :; done" &
        asker=$!
        background="$sniffer $asker"
        try blixard run -d --wait ready --name "$vm" busybox sleep 1000000
        wait "$asker" || fail "the VM that asks for the name failed"
        address=$(blixard inspect "$vm" | jq -r '.[0].addresses[0]')
        ready=$(blixard inspect "$vm" | jq '.[0].timing.boot.guest_ready_us')
        soon 60 grep -qF " A $address " "$folder/answers"
        kill "$sniffer"
        wait "$sniffer" || :
        background=""
        answered=$(grep -F " A $address " "$folder/answers" | head -n 1 | cut -d ' ' -f 1)
        late=$(python3 -c 'import sys, time
answered, ready = map(float, sys.argv[1:])
print(round((answered - (time.time() - time.monotonic())) * 1e3 - ready / 1e3, 1))' "$answered" "$ready")
        step "the name was answered $late ms after the VM was ready (negative: before)"
        add "name answered after its VM is ready, ms" "ours < 100" 0 "$late"
        # Ten queries each, because /proc/uptime has steps of 10 ms. So their number is the time of one in ms.
        # shellcheck disable=SC2016 # the guest's shell expands it
        blixard exec asker sh -c '
            ask() {
                read -r begin _ </proc/uptime
                for i in 0 1 2 3 4 5 6 7 8 9; do nslookup -type=a "$2.default.internal" >/dev/null; done
                read -r end _ </proc/uptime
                echo "$1 $((${end%.*}${end#*.} - ${begin%.*}${begin#*.}))"
            }
            ask 0 "$0"; ask 1 asker' "$vm" >"$folder/lookups" || fail "the VM that asks for names failed"
        while read -r column ms; do
            add "query for the name of a new VM; peer: of an old one, ms" "ratio 1" "$column" "$ms"
        done <"$folder/lookups"
        try blixard rm -f "$vm"
        run=$((run + 1))
    done
    try blixard rm -f asker
}

# work MIB: the VM `worker` hashes that many zeros. Sets `ms` to the time by the guest's clock, which leaves
# out the start of `exec`.
work() {
    # shellcheck disable=SC2016 # the guest's shell expands it
    ms=$(blixard exec worker sh -ec '
        set -o pipefail
        read -r begin _ </proc/uptime
        dd if=/dev/zero bs=1M count="$0" 2>/dev/null | sha256sum >/dev/null
        read -r end _ </proc/uptime
        awk "BEGIN { print int(($end - $begin) * 1000) }"' "$1") || fail "the guest cannot hash $1 MiB"
}

stats() {
    step "the same work in a guest, with and without stats"
    try blixard run -d --wait ready --name worker busybox sleep 1000000
    # A sample should take 10 s on any host. The first estimate is low, because the guest's caches are cold.
    mib=4
    for _ in 1 2; do
        work "$mib"
        mib=$((mib * 10000 / (ms + 10) + 1))
    done
    row="fixed work in a guest during stats; peer: without stats, ms"
    run=1
    while [ "$run" -le "$runs" ]; do
        # One process asks once per second. It has started before the work begins.
        : >"$folder/tables"
        timeout "$longest" blixard stats >>"$folder/tables" &
        background=$!
        soon 60 grep -q '^worker ' "$folder/tables"
        work "$mib"
        kill "$background" || fail "stats has ended by itself"
        wait "$background" || :
        background=""
        tables=$(grep -c '^worker ' "$folder/tables")
        [ "$tables" -gt $((ms / 3000)) ] || fail "stats printed only $tables tables in $ms ms"
        with=$ms
        work "$mib"
        step "$mib MiB: $with ms with stats, which printed $tables tables, and $ms ms without"
        add "$row" "ratio 1" 0 "$with"
        add "$row" "ratio 1" 1 "$ms"
        run=$((run + 1))
    done
    try blixard rm -f worker
}

# request KIND SNAPSHOT: copies the large and the small volume over the API. A sample is the time until the
# copy exists, without that of starting a process.
request() {
    kind=$1 snapshot=$2 column=0 ids=""
    api=http://node/v1/projects/default/volumes
    set -- -sS --unix-socket "${BLIXARD_HOST#unix://}" -w '%{http_code} %{time_total}\n' -o /dev/null
    for volume in big small; do
        copies=$((copies + 1))
        # An id consists of 26 digits in base 32, the first ten of them for a time.
        id=$(printf '01KD%022d' "$copies")
        ids="$ids $id"
        printf '{"id": "%s", "name": "copy-%s", "copy_of": {"volume": "%s"}, "snapshot": %s}' \
            "$id" "$copies" "$volume" "$snapshot" >"$folder/body"
        curl "$@" -H 'Content-Type: application/json' -d "@$folder/body" "$api" \
            --next "$@" "$api/$id?wait=exists&timeout_ms=60000" >"$folder/times" || fail "curl: exit code $?"
        [ "$(cut -d ' ' -f 1 "$folder/times" | tr '\n' ' ')" = "201 200 " ] ||
            fail "copying $volume: $(cat "$folder/times")"
        ms=$(awk '{ sum += $2 } END { printf "%.1f", sum * 1000 }' "$folder/times")
        [ "$run" = 0 ] || add "$kind, request; peer: of 1 GiB, ms" "ratio 1" "$column" "$ms"
        column=1
    done
    # shellcheck disable=SC2086 # a list of words
    blixard volume rm $ids >/dev/null || fail "cannot remove copies"
}

# copy STATE: snapshots and clones of 100 GiB.
copy() {
    step "copies of 100 GiB, $1"
    run=0
    while [ "$run" -le "$runs" ]; do
        timed "snapshot, $1; peer: volume ls, ms" "more < 100" 0 volume snapshot big "s$run"
        timed "snapshot, $1; peer: volume ls, ms" "more < 100" 1 volume ls
        timed "clone, $1; peer: volume ls, ms" "more < 100" 0 volume clone big "c$run"
        timed "clone, $1; peer: volume ls, ms" "more < 100" 1 volume ls
        blixard volume rm "big@s$run" "c$run" >/dev/null || fail "cannot remove copies"
        request "snapshot, $1" true
        request "clone, $1" false
        run=$((run + 1))
    done
}

# volumes PLACE: with the volume in use, and without.
volumes() {
    copies=0
    try blixard volume create -s 100G big
    try blixard volume create -s 1G small
    try blixard run -d --wait ready --name writer -v big:/big -v small:/small busybox sleep 1000000
    # shellcheck disable=SC2016 # the guest's shell expands it
    try blixard exec writer sh -c \
        'for to in /big /small; do dd if=/dev/zero of=$to/file bs=1M count=256 || exit; done; sync'
    copy "$1, in use"
    try blixard stop writer
    copy "$1"
    try blixard rm -f writer
}

is_chosen() { case " $chosen " in *" $1 "*) ;; *) return 1 ;; esac }

# Each part runs in a node of its own. Both store their samples in the folder of the first call.
if [ "$1" = inside ]; then
    place=$2 images=$3 folder=$4 chosen=$5 background=""
    trap '[ -z "$background" ] || kill $background 2>/dev/null || :' EXIT
    import_kernel
    try blixard image import "$images/busybox.tar" --name busybox
    if [ "$place" = reflink ]; then
        if is_chosen port; then published_port; fi
        if is_chosen names; then names; fi
        if is_chosen stats; then stats; fi
    fi
    if is_chosen copies; then volumes "$place"; fi
    exit
fi

images=$1 disk=$2
shift 2
for name; do
    case $name in
    port | names | stats | copies) ;;
    *) echo "there is no measurement $name; there are: port names stats copies" >&2; exit 2 ;;
    esac
done
chosen=${*:-port names stats copies}
folder=$(mktemp -d "${TMPDIR:-/var/tmp}/daily.XXXXXX")
# Also after a failure: an emulated host takes long for what was measured until then.
trap '[ ! -e "$folder/samples" ] || show; rm -rf --one-file-system "$folder"' EXIT
# The users of Blixard's programs must be able to enter their folders.
chmod 755 "$folder"
# part PLACE OPTION...: what fails inside has shown its reason.
part() {
    place=$1
    shift
    command blixard dev --no-kernel --run "$folder/run" "$@" -- \
        sh "$here/daily.sh" inside "$place" "$images" "$folder" "$chosen" || exit
}
mkdir "$folder/disk"
try mkfs.xfs -q -f "$disk"
try mount "$disk" "$folder/disk"
part reflink --state "$folder/disk/state"
soon 60 umount "$folder/disk"
is_chosen copies || exit 0
# The agent accepts only an empty disk.
try blkdiscard -f --zeroout --length 9MiB "$disk"
part "thin pool" --state "$folder/state" --pool "$disk"
