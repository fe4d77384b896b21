#!/bin/sh
# What a standby copy costs PostgreSQL, how old the copy gets, and how long a failover takes. Needs the first of
# three disposable hosts that form a cluster, such as those of the lab.
#   standby.sh FOLDER-OF-IMAGE [PAIRS [SECONDS]]      `tests/standby-image.sh` makes the image
# shellcheck source-path=SCRIPTDIR/../tests
set -eu
tests=$(cd "$(dirname "$0")/../tests" && pwd)
folder=$(mktemp -d) pairs=${2:-5} duration=${3:-30}
. "$tests/commands.sh"
. "$tests/standby-database.sh"

# rate BOUND
rate() {
    try blixard update db --standby "$1" >&2
    [ "$1" = off ] || until_current >&2
    blixard exec db pgbench -n -c 2 -T "$duration" 2>&1 | sed -n 's/^tps = \([0-9.]*\).*/\1/p' | grep .
}
# The buckets of the age just before each cut, which is the highest that it gets.
ages() {
    ssh "$(view .node)" curl -fsS --unix-socket /run/blixard/node.sock http://node/metrics |
        sed -n 's/^blixard_standby_cut_age_seconds_bucket{le="\(.*\)"} /\1 /p'
}

start_database "$1" >&2
for pair in $(seq "$pairs"); do
    # The order changes, because the tables grow.
    if [ $((pair % 2)) = 1 ]; then
        without=$(rate off) with=$(rate 5s)
    else
        with=$(rate 5s) without=$(rate off)
    fi
    echo "${with:?} ${without:?}" | tee -a "$folder/rates" >&2
done
awk '{ print $1 / $2, $1, $2 }' "$folder/rates" | sort -n | awk -v middle=$(((pairs + 1) / 2)) '
    NR == 1 { least = $1 }
    NR == middle { median = $1; with = $2; without = $3 }
    { most = $1 }
    END { printf "pgbench: %.2f of its rate without a standby (%.0f and %.0f per second; pairs: %.2f to %.2f); goal 0.9\n",
        median, with, without, least, most }'
ages | awk '{ bound[NR] = $1; count[NR] = $2 } END {
    for (at = 1; count[at] < 0.99 * count[NR]; at++);
    printf "age of the copy: p99 of %d cuts is at most %s s; goal 2 s\n", count[NR], bound[at] }'

try blixard update db --standby 5s >&2
start_load >&2
until_current >&2
source=$(view .node) standby=$(view .standby.node) lease_ms=$(blixard -o json cluster status | jq .lease_ms)
begin=$(date +%s%3N)
lose "$source"
until view ".node == \"$standby\" and (.phase | IN(\"starting\", \"running\"))" >/dev/null; do sleep 0.05; done
echo "loss of the host to a running VMM: $(($(date +%s%3N) - begin)) ms; goal $((lease_ms + 3000)) ms"
