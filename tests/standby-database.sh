# shellcheck shell=sh
# What standby-postgres.sh and bench/standby.sh share. To be sourced after commands.sh, on the first of three
# disposable hosts that form a cluster. The database runs on the other two.

sql() { blixard exec db psql -Atc "$1"; }
view() { curl -fsS -m 60 --unix-socket /run/blixard/node.sock http://node/v1/projects/default/vms/db | jq -er "$1"; }
are_up() { blixard -o json node ls | jq -e 'all(.status == "up")'; }
transactions() { sql 'SELECT count(*) FROM pgbench_history'; }
has_more_than() { [ "$(transactions)" -gt "$1" ]; }
until_current() { soon 900 view '.standby.state == "current"'; }
until_answers() { soon 900 blixard exec db pg_isready; }

# start_database FOLDER-OF-IMAGE
start_database() {
    try blixard image import "$1/postgres.tar" --name postgres
    # By default an operator must decide about the second loss of a host within a minute.
    try blixard cluster limit-down --percent 100
    try blixard run -d --name db --memory 512M --constraint 'node!=rig0' \
        -e PGHOST=127.0.0.1 -e PGUSER=postgres -v pgdata:/pgdata:size=512M postgres /start
    until_answers
    try blixard exec db pgbench -q -i
    # The image's initdb does not flush its files.
    try blixard exec db sync
}

# Starts pgbench, and waits until it works.
start_load() {
    try blixard exec db sh -c 'setsid pgbench -n -c 2 -T 3000 >/dev/null 2>&1 &'
    soon 300 has_more_than $(($(transactions) + 100))
}

# lose HOST: cuts it off, except for ssh, and ends its VMs and services.
lose() {
    ssh "$1" sh -e <<'X'
nft -f - <<Y
table inet lost {
    chain others { tcp dport 22 accept; tcp sport 22 accept; drop; }
    chain in { type filter hook prerouting priority -300; iifname eth1 jump others; }
    chain out { type filter hook postrouting priority -300; oifname eth1 jump others; }
}
Y
echo 1 >/sys/fs/cgroup/blixard/cgroup.kill
systemctl kill -s KILL blixard-node blixard-agent
X
}

# bring_back HOST
bring_back() {
    try ssh "$1" nft delete table inet lost
    soon 300 are_up
}
