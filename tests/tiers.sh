# Functions for bash that run tiers of tests, two at a time, and skip those for which no time is left.
#
# BLIXARD_UNTIL is the Unix time in seconds by which all tiers should end. Without it nothing is skipped.
# The duration of a tier is estimated from its usual duration on two processors, and from how much longer than
# usual the tiers before it took. BLIXARD_SLOWNESS is a lower limit of that factor, in percent.
#
# Each line of output starts with the name of its tier. $logs/NAME.log has a copy.

# An optional tier that still runs this many seconds after the deadline is ended, and fails.
grace=400
# A required tier is ended only if it has also printed nothing for this many seconds, scaled by `estimate`.
silence=400
# Optional tiers run one at a time if the time that is left is worth fewer than this many usual seconds.
margin=400
began=$SECONDS
logs=target/tiers
mkdir -p "$logs"
# Tiers are separate processes, so they append their results to these files.
results=$(mktemp -d)
touch "$results"/{times,skipped}
# Names of tiers. The index of a running one is its process id.
running=() optional=() failed=()

. "${BASH_SOURCE%/*}/processes.sh"
trap 'end_processes $(jobs -pr); rm -rf "$results"' EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# skip WHAT: WHY
skip() { echo "skipped: $*" >>"$results/skipped"; }

# Prints the seconds that are left.
left() {
    if [ -n "${BLIXARD_UNTIL:-}" ]; then echo $((BLIXARD_UNTIL - EPOCHSECONDS)); else echo 86400; fi
}

# estimate SECONDS: prints how long something takes here that usually takes SECONDS.
estimate() {
    awk -v seconds="$1" -v least="${BLIXARD_SLOWNESS:-0}" '$2 > 0 { took += $1; usual += $2 }
        END { percent = took > usual ? 100 * took / usual : 100
            print int(seconds * (percent > least ? percent : least) / 100) }' "$results/times"
}

# run_tier SECONDS COMMAND: runs a tier and records its time. The command is also its name.
run_tier() {
    local name=${2//_/-} usual=$1 start=$SECONDS code=0 command
    echo "== $name"
    : >"$logs/$name.log"
    # A background process ignores SIGINT and SIGQUIT, and tests would inherit that. The output goes through a
    # file, because a pipe would stay open as long as any process that a test has left.
    (trap - INT QUIT; "$2") </dev/null >>"$logs/$name.log" 2>&1 &
    command=$!
    tail -n +1 -f -s 0.1 --pid "$command" "$logs/$name.log" | sed -u "s/^/$name | /" &
    wait "$command" || code=$?
    wait
    # A tier that has left out some of its work would make the machine seem fast.
    if [ "$code" != 0 ] || grep -q "^skipped: $name:" "$results/skipped"; then usual=0; fi
    echo "$((SECONDS - start)) $usual $name" >>"$results/times"
    return "$code"
}

# is_overdue PID: whether a running tier must be ended.
is_overdue() {
    [ "$(left)" -lt "-$grace" ] || return 1
    [ -z "${optional[$1]:-}" ] || return 0
    local printed
    printed=$(stat -c %Y "$logs/${running[$1]}.log" 2>/dev/null) || return 1
    [ $((EPOCHSECONDS - printed)) -gt "$(estimate "$silence")" ]
}

# at_most COUNT: waits until at most COUNT tiers are running.
at_most() {
    local pid
    while :; do
        for pid in "${!running[@]}"; do
            if kill -0 "$pid" 2>/dev/null; then
                is_overdue "$pid" || continue
                echo "== ${running[pid]} has not ended in time"
                end_processes "$pid"
            fi
            wait "$pid" || failed+=("${running[pid]}")
            unset "running[pid]" "optional[pid]"
        done
        [ "${#running[@]}" -gt "$1" ] || return 0
        sleep 0.5
    done
}

# always SECONDS COMMAND: starts a tier that is never skipped, as soon as fewer than two run.
always() {
    at_most 1
    # The log of an earlier run would make the tier seem silent.
    rm -f "$logs/${2//_/-}.log" || :
    (trap - INT QUIT; run_tier "$@") &
    running[$!]=${2//_/-}
}

# tier SECONDS COMMAND: like `always`, but skips the tier if it cannot end in the time that is left.
tier() {
    at_most 1
    # Close to the deadline, the tier that still runs gets the whole machine.
    [ "$(left)" -gt "$(estimate "$margin")" ] || at_most 0
    local needs remain
    # The estimate is rough, and a tier that ends too late fails.
    needs=$(($(estimate "$1") * 3 / 2)) remain=$(($(left) > 0 ? $(left) : 0))
    if [ "$needs" -gt "$remain" ]; then
        skip "${2//_/-}: it takes up to $((needs / 60 + 1)) min here, $((remain / 60)) min are left"
    else
        always "$@"
        optional[$!]=${running[$!]}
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
    case " ${failed[*]} " in *" ${1//_/-} "*) sum_up ;; esac
}

# Waits for all tiers. Prints how long they took and which were skipped, and exits with 1 if one has failed.
sum_up() {
    local name
    at_most 0
    for name in "${failed[@]}"; do
        printf '\n== the end of %s\n' "$logs/$name.log"
        tail -n 40 "$logs/$name.log" || :
    done
    printf '\n== times\n'
    awk '{ printf "%6d s  %s\n", $1, $3 }' "$results/times"
    printf '%6d s  total\n' $((SECONDS - began))
    cat "$results/skipped"
    [ "${#failed[@]}" != 0 ] || exit 0
    printf 'failed: %s\n' "${failed[@]}"
    exit 1
}
