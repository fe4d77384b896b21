# Functions for bash that run tiers of tests, two at a time, and skip those for which no time is left.
#
# BLIXARD_UNTIL is the Unix time in seconds at which everything must be done. Without it nothing is skipped.
# The duration of a tier is estimated from its usual duration on two processors, and from how much longer than
# usual the tiers before it took.
#
# Each line of a tier's output is printed behind its name, and is kept in $logs/NAME.log.
began=$SECONDS
logs=target/tiers
mkdir -p "$logs"
# Tiers are separate processes, so they append their results to these files.
results=$(mktemp -d)
touch "$results"/{times,skipped,failed}
running=()

# descendants PID...: prints these processes and all that they have started.
descendants() {
    local process
    for process; do
        echo "$process"
        # shellcheck disable=SC2046 # a list of process ids
        descendants $(pgrep -P "$process")
    done
}

# end_processes PID...: ends these processes and all that they have started.
end_processes() {
    # shellcheck disable=SC2046 # a list of process ids
    kill $(descendants "$@") 2>/dev/null || :
}

trap 'end_processes $(jobs -pr); rm -rf "$results"' EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# skip WHAT: WHY
skip() { echo "skipped: $*" >>"$results/skipped"; }

# Prints the seconds that are left.
left() {
    if [ -n "${BLIXARD_UNTIL:-}" ]; then echo $((BLIXARD_UNTIL - $(date +%s))); else echo 86400; fi
}

# here SECONDS: prints how long something takes here that usually takes SECONDS.
here() {
    awk -v seconds="$1" '$2 > 0 { took += $1; usual += $2 }
        END { print int(took > usual ? seconds * took / usual : seconds) }' "$results/times"
}

# run_tier SECONDS COMMAND: runs a tier and records its result. The command is also its name.
run_tier() {
    local name=${2//_/-} start=$SECONDS code=0 command
    echo "== $name"
    : >"$logs/$name.log"
    # A background process ignores these signals, and tests would inherit that. The output goes through a file,
    # because a pipe would stay open as long as any process that a test has left.
    (trap - INT QUIT; "$2") </dev/null >>"$logs/$name.log" 2>&1 &
    command=$!
    tail -n +1 -f -s 0.1 --pid "$command" "$logs/$name.log" | sed -u "s/^/$name | /" &
    wait "$command" || code=$?
    wait
    echo "$((SECONDS - start)) $1 $name" >>"$results/times"
    [ "$code" = 0 ] || echo "$name" >>"$results/failed"
}

# at_most COUNT: waits until no more tiers than this run.
at_most() {
    local index
    while :; do
        for index in "${!running[@]}"; do
            kill -0 "${running[index]}" 2>/dev/null || unset "running[index]"
        done
        [ "${#running[@]}" -gt "$1" ] || return 0
        sleep 0.2
    done
}

# always SECONDS COMMAND: starts a tier that is never skipped, as soon as fewer than two run.
always() {
    at_most 1
    (trap - INT QUIT; run_tier "$@") &
    running+=("$!")
}

# tier SECONDS COMMAND: like `always`, but skips the tier if it cannot end in the time that is left.
tier() {
    at_most 1
    local needs remain
    needs=$(here "$1") remain=$(left)
    # The estimate is rough, and a tier that reaches the limit fails.
    if [ $((needs * 3 / 2)) -gt "$remain" ]; then
        skip "${2//_/-}: it takes up to $((needs / 40 + 1)) min here, $((remain > 0 ? remain / 60 : 0)) min are left"
    else
        always "$@"
    fi
}

# alone always|tier SECONDS COMMAND: runs a tier while no other one runs.
alone() {
    at_most 0
    "$@"
    at_most 0
}

# prepare COMMAND: runs a step that later tiers need, and ends the run if it fails. Its results may be cached,
# so its duration says nothing about the machine.
prepare() {
    alone always 0 "$1"
    if grep -qx "${1//_/-}" "$results/failed"; then sum_up; fi
}

# Waits for all tiers. Prints how long they took and which were skipped, and exits with 1 if one has failed.
sum_up() {
    local name
    at_most 0
    while read -r name; do
        printf '\n== the end of %s\n' "$logs/$name.log"
        tail -n 40 "$logs/$name.log"
    done <"$results/failed"
    printf '\n== times\n'
    awk '{ printf "%6d s  %s\n", $1, $3 }' "$results/times"
    printf '%6d s  total\n' $((SECONDS - began))
    cat "$results/skipped"
    sed 's/^/failed: /' "$results/failed"
    [ ! -s "$results/failed" ] || exit 1
    exit 0
}
