#!/bin/sh
# The host of PostgreSQL is lost again and again under pgbench. The database must recover from its standby copy,
# and its balances must add up. Needs the first of three disposable hosts that form a cluster.
#   standby-postgres.sh FOLDER-OF-IMAGE [ROUNDS]      `standby-image.sh` makes the image
# shellcheck source-path=SCRIPTDIR
set -eu
here=$(cd "$(dirname "$0")" && pwd)
folder=$(mktemp -d)
. "$here/commands.sh"
. "$here/standby-database.sh"

has_cut_after() { view ".standby.copy_at_ms > $1"; }

# Each transaction of pgbench adds the same amount to four tables.
sums='SELECT count(DISTINCT s) FROM (SELECT sum(abalance) s FROM pgbench_accounts
    UNION ALL SELECT sum(tbalance) FROM pgbench_tellers UNION ALL SELECT sum(bbalance) FROM pgbench_branches
    UNION ALL SELECT sum(delta) FROM pgbench_history) sums'

start_database "$1"
try blixard update db --standby 5s
for round in $(seq "${2:-20}"); do
    start_load
    copied=$(transactions)
    soon 900 has_cut_after "$(date +%s%3N)"
    until_current
    source=$(view .node) standby=$(view .standby.node)
    step "round $round: $source is lost"
    sleep "0.$((round % 10))"
    try lose "$source"
    soon 300 view ".node == \"$standby\""
    until_answers
    is 1 sql "$sums"
    [ "$(transactions)" -ge "$copied" ] || fail "a confirmed cut had $copied transactions, and they are gone"
    bring_back "$source"
    # The diverged disks would fill the host.
    soon 300 sh -c 'blixard -o json volume ls --kept | jq -e "length == 2"'
    try blixard volume rm --kept --force
done
try blixard exec db pg_amcheck --install-missing --heapallindexed
step "standby: the balances add up after each of $round failovers"
