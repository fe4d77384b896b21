# Sums up an LCOV file for tests/coverage.sh. `root` is the source tree, and `goal` a percentage.

# The number of the line at which the tests at the end of a file begin.
function first_test_line(path,    number, line) {
    while ((getline line <path) > 0 && line !~ /mod tests \{$/) number++
    close(path)
    return number + 1
}

/^SF:/ {
    file = substr($0, length("SF:" root) + 1)
    is_test = file ~ /(_test|\/tests|\/testing|\/bad_disk|\/growth)\.rs$/
    folder = !is_test && match(file, /^(cluster|agent)\/src\//) ? substr(file, 1, RLENGTH - 1) : ""
    if (!is_test && file ~ /^cluster\/(auth|consensus|state|telemetry)\/src\//) folder = "cluster/src"
    if (folder != "") end = first_test_line(root file)
}

/^DA:/ && folder != "" {
    split(substr($0, 4), line_and_count, ",")
    if (line_and_count[1] + 0 >= end) next
    all[folder]++
    if (line_and_count[2] + 0 > 0) executed[folder]++; else missed[file]++
}

END {
    print "\nfiles with the most lines that no test executes:"
    sort = "sort -rn | head -n 20"
    for (file in missed) printf "%6d  %s\n", missed[file], file | sort
    close(sort)
    print ""
    split("cluster/src agent/src", folders, " ")
    for (number = 1; number <= 2; number++) {
        folder = folders[number]
        percent = all[folder] ? 100 * executed[folder] / all[folder] : 0
        printf "%-12s %5.1f %% of %d lines (goal %d %%)\n", folder, percent, all[folder], goal
        if (percent < goal) code = 1
    }
    exit code
}
