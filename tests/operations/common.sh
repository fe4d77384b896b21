# shellcheck shell=sh disable=SC2034,SC2154 # the files share variables
# Functions that run commands of the manual on the hosts. To be sourced after commands.sh, whose
# `try`, `is`, `refused`, `soon`, `has` and `fail` the parts use too.
manual=/opt/source/docs
hosts="rig0 rig1 rig2"

# on HOST SCRIPT: runs a shell script as root, in /root. It ends at the first command that fails.
on() {
    if [ "$1" = rig0 ]; then
        (cd /root && timeout 900 sh -ec "$2" </dev/null)
    else
        timeout 900 ssh -n "$1" "set -e; $2"
    fi
}

# on_all SCRIPT: the same on all hosts at once.
on_all() {
    jobs_of_hosts="" all_passed=0
    for each_host in $hosts; do
        on "$each_host" "$1" &
        jobs_of_hosts="$jobs_of_hosts $!"
    done
    for job in $jobs_of_hosts; do wait "$job" || all_passed=$?; done
    return "$all_passed"
}

report() {
    longest=30
    blixard node ls
    blixard ps -a
    for each_host in $hosts; do
        printf '\n-- %s\n' "$each_host"
        on "$each_host" "journalctl -q --no-pager -n 300 -u 'blixard*' | grep -v ' INFO request: ' | tail -n 15"
    done
}

# filled TEXT [PLACEHOLDER=VALUE]...: prints the text with each of these strings replaced. Fails if the text
# lacks one of them.
filled() {
    rest=$1
    shift
    for pair in "$@"; do
        placeholder=${pair%%=*} replaced=""
        case $rest in *"$placeholder"*) ;; *) fail "there is no $placeholder in: $rest" ;; esac
        while :; do
            case $rest in *"$placeholder"*) ;; *) break ;; esac
            replaced=$replaced${rest%%"$placeholder"*}${pair#*=} rest=${rest#*"$placeholder"}
        done
        rest=$replaced$rest
    done
    printf '%s\n' "$rest"
}

# mentions PAGE TEXT: fails unless this page of the manual has the text. Line breaks count as spaces.
mentions() { tr -s ' \n' ' ' <"$manual/$1" | grep -qF -- "$2" || fail "$1 does not say: $2"; }

# block PAGE TEXT [PLACEHOLDER=VALUE]...: prints the first code block of the page that has this text in one of
# its lines, with the placeholders replaced.
block() {
    code=$(WANTED=$2 awk '
        /^ *```/ { if (found) exit; inside = !inside; lines = ""; next }
        inside { lines = lines $0 "\n"; if (index($0, ENVIRON["WANTED"])) found = 1 }
        END { if (found) printf "%s", lines }' "$manual/$1")
    [ -n "$code" ] || fail "no code block of $1 has: $2"
    shift 2
    filled "$code" "$@"
}

# as_written HOST PAGE TEXT [PLACEHOLDER=VALUE]...: runs that code block on a host, and returns its exit code.
# Standard output has only what the commands print.
as_written() {
    chosen_host=$1
    shift
    commands=$(block "$@") || exit
    step "$chosen_host\$ $commands" >&2
    on "$chosen_host" "$commands"
}

# documented HOST PAGE COMMAND [PLACEHOLDER=VALUE]...: the same for a command in the text of a page.
documented() {
    chosen_host=$1
    mentions "$2" "$3"
    shift 2
    commands=$(filled "$@") || exit
    step "$chosen_host\$ $commands" >&2
    on "$chosen_host" "$commands"
}

# Whether all hosts are voters and up.
cluster_is_whole() {
    [ "$(blixard node ls -o json | jq '[.[] | select(.status == "up" and .role != "learner")] | length')" = 3 ]
}
