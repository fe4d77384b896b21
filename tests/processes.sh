# shellcheck shell=sh
# Functions that end what a script has started. To be sourced.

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
