# shellcheck shell=sh
# Functions that start processes, and end what a script has started. To be sourced.

# descendants PID...: prints these processes and all that they have started.
descendants() {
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

# in_background COMMAND...: starts a command that ends with the script. It replaces the script's traps.
in_background() {
    background_log=$(mktemp) background=""
    trap 'end_processes $background; rm -f "$background_log"' EXIT
    trap 'exit 130' INT
    trap 'exit 143' TERM
    "$@" >"$background_log" 2>&1 &
    background=$!
}

# Waits for that command, prints its output, and returns its exit code.
await_background() {
    background_code=0
    wait "$background" || background_code=$?
    background=""
    cat "$background_log"
    return "$background_code"
}

has_namespaces() { unshare --mount --net --pid --fork true 2>/dev/null; }
