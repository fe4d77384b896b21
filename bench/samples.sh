# shellcheck shell=sh disable=SC2154 # the caller sets `folder`
# Functions that take and show the samples of benchmarks. To be sourced. The variable `folder` must name a
# folder for temporary files.

# add ROW GOAL COLUMN VALUE: stores a sample. Column 0 is what the row is about, 1 is its peer.
add() { printf '%s\t%s\t%s\t%s\n' "$@" >>"$folder/samples"; }

# Prints medians, their ratio and difference.
show() {
    sort -t "$(printf '\t')" -k 1,3 -k 4,4n "$folder/samples" | awk -F '\t' '
        function median(row, column,    n) {
            n = count[row, column]
            return (value[row, column, int((n + 1) / 2)] + value[row, column, int(n / 2) + 1]) / 2
        }
        !($1 in goal) { goal[$1] = $2; rows[++last] = $1 }
        { value[$1, $3, ++count[$1, $3]] = $4 }
        END {
            printf "\n%-66s %3s %9s %9s %7s %9s  %s\n", "median", "n", "ours", "peer", "ratio", "more", "goal"
            for (at = 1; at <= last; at++) {
                row = rows[at]; ours = median(row, 0); peer = median(row, 1)
                printf "%-66s %3d %9.1f ", row, count[row, 0], ours
                if (count[row, 1]) printf "%9.1f %7.2f %9.1f  %s\n", peer, ours / peer, ours - peer, goal[row]
                else printf "%9s %7s %9s  %s\n", "-", "-", "-", goal[row]
            }
        }'
}

# Sets `now` to the milliseconds since the start of the host. Starts no process, because an emulated host
# needs 100 ms for that.
now() {
    read -r now _ </proc/uptime
    now=${now%.*}${now#*.}0
}
