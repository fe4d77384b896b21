#!/bin/sh
# Measures copies of an image between real nodes, each in a network namespace of its own. Needs root, curl,
# jq, openssl and tc.
#   copies.sh FOLDER-OF-PROGRAMS [ROW]...
#     pair      two nodes on a link of PAIR_MBIT (1000), beside a plain TLS stream; PAIR_MIB=1024
#     free      the same without a limit
#     ten       nine nodes fetch from the tenth at once, beside one of them; TEN_MBIT=100 TEN_MIB=256
#     distant   three voters with round trips of 100 ms and 1 % loss, for DISTANT_S (600) seconds
# RUNS=N sets the number of samples, and NODE_OPTIONS further options of the nodes.
# HOST_QUEUE=pfifo_fast gives the uplink of each host this queue instead of a plain one.
# shellcheck source-path=SCRIPTDIR
set -eu
if [ $$ != 1 ]; then
    [ -x "${1:-}/blixard-node" ] || { echo "$0: expected a folder with blixard-node, and rows" >&2; exit 2; }
    folder=$(mktemp -d "${TMPDIR:-/var/tmp}/bench-copies.XXXXXX")
    trap 'rm -rf "$folder"' EXIT
    trap 'exit 1' HUP INT TERM
    folder=$folder unshare --net --pid --fork --mount-proc --kill-child sh "$0" "$@"
    exit
fi
here=$(dirname "$0")
. "$here/samples.sh"
PATH=$(realpath "$1"):$PATH
shift
[ $# -gt 0 ] || set -- pair free ten
runs=${RUNS:-4}
mount -t tmpfs tmpfs /run
echo init >"${folder:?}/init"

fail() {
    tail -n 20 "$folder"/n*/log >&2
    echo "$0: $*" >&2
    exit 1
}
# ask NODE PATH [OPTION OF CURL]...
ask() {
    socket=$folder/n$1/node.sock path=$2
    shift 2
    curl -fsS --unix-socket "$socket" "$@" "http://node/$path"
}
# soon SECONDS COMMAND...: repeats a command until it succeeds.
soon() {
    limit=$(($(date +%s) + $1))
    shift
    until "$@" >/dev/null 2>&1; do
        [ "$(date +%s)" -lt "$limit" ] || fail "not in time: $*"
        sleep 0.02
    done
}

# start NODE [OPTION]...
start() {
    own=$folder/n$1 number=$1
    shift
    # shellcheck disable=SC2086 # several words
    ip netns exec "n$number" blixard-node --state "$own" --agent "$own/none" --socket "$own/node.sock" \
        --init "$folder/init" --name "n$number" --address "192.0.2.$number:7440" \
        ${NODE_OPTIONS:-} "$@" 2>>"$own/log" &
    echo $! >"$own/pid"
    soon 120 ask "$number" "v1/nodes/n$number"
}
stop() {
    kill "$(cat "$folder/n$1/pid")"
    wait "$(cat "$folder/n$1/pid")" || :
}
has_address() { ask "$1" "v1/nodes/n$1" | jq -e .address; }
has_voters() { ask "$1" v1/cluster | jq -e "(.voters | length) == $2 and .changing_voters != true"; }
is_settled() { ask 1 v1/nodes | jq -e 'all(.items[]; .status == "up")' && write 1; }

wire() { ip link add "v$1" type veth peer name eth0 netns "n$1"; }

# form FIRST WIRE: starts a cluster of `count` nodes, which the function WIRE connects to the bridge.
form() {
    for node in $(seq "$1" $(($1 + count - 1))); do
        mkdir "$folder/n$node"
        ip netns add "n$node"
        "$2" "$node"
        ip link set "v$node" master br0 up
        ip -n "n$node" address add "192.0.2.$node/24" dev eth0
        ip -n "n$node" link set eth0 up
        if [ "$node" = "$1" ]; then
            start "$node"
            soon 60 has_address "$node"
        else
            start "$node" --join "$(ask "$1" v1/join-tokens --json '{}' | jq -r .token)"
        fi
    done
    soon 120 has_voters "$1" $((count < 5 ? (count - 1) / 2 * 2 + 1 : 5))
    all=$node
}
# cluster COUNT [WIRE]
cluster() {
    count=$1
    ip link add br0 up type bridge
    form 1 "${2:-wire}"
}
# Adds a second cluster of the same size. It shares processors and disk with the first, but copies nothing.
bystanders() { form $((count + 1)) wire; }
dissolve() {
    for node in $(seq "$all"); do
        kill -KILL "$(cat "$folder/n$node/pid")"
        ip link delete "v$node"
        ip netns delete "n$node"
    done
    ip link delete br0
    rm -rf "$folder"/n*
}

# Limits both directions of each link. The long queue shows what a sender does to other traffic.
limit() {
    for node in $(seq "$all"); do
        queue="root tbf rate $1mbit burst $(($1 / 4 + 64))kb latency 200ms"
        # shellcheck disable=SC2086 # several words
        tc qdisc replace dev "v$node" $queue && tc -n "n$node" qdisc replace dev eth0 handle 1: $queue
        [ -z "${HOST_QUEUE:-}" ] || tc -n "n$node" qdisc replace dev eth0 parent 1:1 "$HOST_QUEUE"
    done
}

# Imports an image of so many MiB at node 1, and waits until all nodes have it.
import() {
    openssl enc -aes-128-ctr -K 0 -iv 0 </dev/zero 2>/dev/null | head -c "$1M" >"$folder/data"
    digest=$(tar -C "$folder" -c data | ask 1 'v1/images?name=large' -X POST -T - | jq -er .digest)
    rm "$folder/data"
    blob=blobs/${digest#sha256:}
    bytes=$(stat -c %s "$folder/n1/$blob")
    for node in $(seq 2 "$count"); do soon 600 fetch "$node"; done
}
# Makes a node fetch the image. The archive that it then sends is not read.
fetch() {
    ask "$1" 'v1/images:save?name=large' 2>/dev/null | head -c 1 >/dev/null
    [ -e "$folder/n$1/$blob" ]
}
leads() {
    ask 1 v1/cluster | jq -e '.leader == "n1"' || ask 1 v1/cluster:transfer-leader --json '{"to": "n1"}'
}
# Restarts node 1, so that it must compute the hashes of the pieces again. It then leads, so that each write
# needs the link of the sender.
reset() {
    stop 1
    start 1
    soon 120 is_settled
    soon 60 leads
    # Nodes that keep the image look for it now, and must still have it.
    sleep 6
    sync
}
# The columns of this run. They take turns to be the first.
columns() { if [ $(($1 % 2)) = 1 ]; then echo 0 1; else echo 1 0; fi; }
# copy NODE...: sets `ms` to the time until the last of these nodes has the image again. The others keep
# theirs, because some would fetch it by themselves. Ends the writes.
copy() {
    for node; do rm "$folder/n$node/$blob"; done
    now
    begin=$now fetches=
    for node; do
        fetch "$node" &
        fetches="$fetches $!"
    done
    for node; do soon 900 test -e "$folder/n$node/$blob"; done
    now
    ms=$((now - begin))
    end_writes
    for pid in $fetches; do wait "$pid"; done
    for node; do cmp "$folder/n1/$blob" "$folder/n$node/$blob" || fail "the copy of n$node differs"; done
}

# Prints the status and the seconds of a write through a node.
write() {
    ask "$1" "v1/nodes/n$1/policy" -X PUT --json "{\"labels\": {\"at\": \"$(date +%s%N)\"}}" -o /dev/null \
        -w '%{http_code} %{time_total}\n'
}
# begin_writes NODE: writes through this node, in turns with the same node of the bystanders.
begin_writes() {
    rm -f "$folder/enough"
    while [ ! -e "$folder/enough" ]; do
        write "$1" || :
        sleep 0.05
        [ "$all" = "$count" ] || write $(($1 + count)) >&3 || :
        sleep 0.05
    done >"$folder/writes" 3>"$folder/other-writes" &
    writer=$!
}
summary() {
    sort -k 2,2n "$folder/$1" | awk '{ ms[NR] = $2 * 1000; failed += $1 != 200 }
        END { printf "%.1f %.1f %d %d\n", ms[int((NR + 1) / 2)], ms[NR], failed, NR }'
}
# Sets `median`, `slowest` and the bystanders' `other` to times of writes in milliseconds, and `failed` to a
# number.
end_writes() {
    : >"$folder/enough"
    wait "$writer"
    read -r median slowest failed written <<X
$(summary writes)
X
    other=$(summary other-writes | cut -d ' ' -f 1)
}
# idle_writes NODE: sets `idle` to the median of writes without a copy.
idle_writes() {
    begin_writes "$1"
    sleep 2
    end_writes
    idle=$median
}
rate() { awk -v bytes="$bytes" -v ms="$ms" 'BEGIN { print bytes / ms / 1000 }'; }
# compare_writes WHAT: compares the writes during a copy with those before it, and with the bystanders'.
compare_writes() {
    add "write during $1; peer: no copy, ms" "" 0 "$median"
    add "write during $1; peer: no copy, ms" "" 1 "$idle"
    add "write during $1; peer: bystanders meanwhile, ms" "" 0 "$median"
    add "write during $1; peer: bystanders meanwhile, ms" "" 1 "$other"
}
term() { ask 2 v1/cluster | jq -e .term; }

tls_stream() {
    now
    begin=$now
    ip netns exec n2 curl -fsS --noproxy '*' --cacert "$folder/tls.pem" -o "$folder/n2/plain" \
        "https://192.0.2.1:4433/$blob"
    sync "$folder/n2/plain"
    now
    ms=$((now - begin))
    end_writes
    cmp "$folder/n1/$blob" "$folder/n2/plain"
    rm "$folder/n2/plain"
}

# two LINK: LINK is a rate in Mbit/s, or empty.
two() {
    cluster 2
    bystanders
    import "${PAIR_MIB:-1024}"
    [ -z "$1" ] || limit "$1"
    link=${1:-no limit}${1:+ Mbit/s}
    openssl req -x509 -newkey ed25519 -nodes -subj /CN=n1 -addext subjectAltName=IP:192.0.2.1 \
        -keyout "$folder/tls.key" -out "$folder/tls.pem" 2>/dev/null
    ip netns exec n1 env -C "$folder/n1" openssl s_server -quiet -WWW -accept 192.0.2.1:4433 \
        -cert "$folder/tls.pem" -key "$folder/tls.key" >/dev/null 2>&1 &
    server=$!
    for run in $(seq "$runs"); do
        for column in $(columns "$run"); do
            reset
            idle_writes 2
            begin_writes 2
            if [ "$column" = 0 ]; then copy 2; else tls_stream; fi
            [ "$failed" = 0 ] || fail "$failed writes have failed"
            echo "$link, column $column: $ms ms; writes: median $median ms, slowest $slowest ms, others $other ms"
            add "copy, $link; peer: a TLS stream, MB/s" ">= 100, ratio >= 0.8" "$column" "$(rate)"
            [ "$column" = 1 ] || compare_writes "a copy, $link"
            add "median write meanwhile, $link, ms" "" "$column" "$median"
            add "slowest write meanwhile, $link, ms" "" "$column" "$slowest"
        done
    done
    kill "$server"
    dissolve
}
pair() { two "${PAIR_MBIT:-1000}"; }
free() { two ''; }

ten() {
    cluster 10
    bystanders
    import "${TEN_MIB:-256}"
    limit "${TEN_MBIT:-100}"
    failures=0 terms=0
    for run in $(seq "$runs"); do
        for column in $(columns "$run"); do
            reset
            idle_writes 3
            before=$(term)
            begin_writes 3
            if [ "$column" = 0 ]; then copy 2 3 4 5 6 7 8 9 10; else copy 2; fi
            echo "ten, column $column: $ms ms; writes: median $median ms, slowest $slowest ms, $failed failed, others $other ms"
            add "the last of nine copies; peer: one copy, ms" "ratio <= 1.5" "$column" "$ms"
            add "median write meanwhile, ten nodes, ms" "" "$column" "$median"
            add "slowest write meanwhile, ten nodes, ms" "" "$column" "$slowest"
            if [ "$column" = 0 ]; then
                compare_writes "nine copies"
            else
                # A slow single copy would make the ratio look good.
                add "one copy among ten nodes; peer: the rate of its link, MB/s" "" 0 "$(rate)"
                add "one copy among ten nodes; peer: the rate of its link, MB/s" "" 1 \
                    "$(awk -v mbit="${TEN_MBIT:-100}" 'BEGIN { print mbit / 8 }')"
            fi
            failures=$((failures + failed)) terms=$((terms + $(term) - before))
        done
    done
    # These are sums, because a median would hide a bad run.
    add "failed writes in all runs, ten nodes" "0" 0 "$failures"
    add "new terms in all runs, ten nodes" "0" 0 "$terms"
    dissolve
}

# Each frame to a node takes 50 ms, and 1 % of them are lost.
slow_wire() {
    wire "$1"
    ! tc qdisc add dev "v$1" root netem delay 50ms loss 1% 2>/dev/null || return 0
    ip link delete "v$1"
    python3 "$here/slow-link.py" "v$1" "t$1" 50 1 &
    soon 30 ip link set "t$1" netns "n$1" name eth0
}
counted() { cat "$folder"/n*/log | grep -c "$1" || :; }

distant() {
    cluster 3 slow_wire
    soon 120 is_settled
    for _ in 1 2 3 4 5; do
        ms=$(ip netns exec n1 curl -sk --noproxy '*' -o /dev/null -w '%{time_connect}' \
            https://192.0.2.2:7440/health/live | awk '{ print $1 * 1000 }')
        add "distant: round trip, ms" "100" 0 "$ms"
    done
    before=$(term) suspected=$(counted ': suspected')
    follower=$(ask 1 v1/cluster | jq 'if .leader == "n2" then 3 else 2 end')
    begin_writes "$follower"
    sleep "${DISTANT_S:-600}"
    end_writes
    add "distant: writes through a follower" "" 0 "$written"
    add "distant: failed writes" "0" 0 "$failed"
    add "distant: median write, ms" "" 0 "$median"
    add "distant: slowest write, ms" "" 0 "$slowest"
    add "distant: new terms" "0" 0 $(($(term) - before))
    add "distant: suspicions of a node" "0" 0 $(($(counted ': suspected') - suspected))
    dissolve
}

for name; do
    case $name in pair | free | ten | distant) ;; *) echo "$0: there is no row $name" >&2; exit 2 ;; esac
done
for name; do "$name"; done
show
