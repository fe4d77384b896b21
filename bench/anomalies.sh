#!/bin/bash
# Counts the anomalies that a healthy cluster reports under changing load. Runs on the first host of the lab.
#   anomalies.sh [SECONDS]
set -eu
end=$((SECONDS + ${1:-600}))
# The rules count samples, so at this interval each minute of the run stands for an hour.
for host in $RIG_HOSTS; do
    ssh "$host" 'printf "[metrics]\nhistory-interval-ms = 500\n" >>/etc/blixard/node.toml; blixard config reload'
done
run() { blixard run -d --wait none -q "${@:2}" -m 128M --disk 256M -l load busybox sh -c "$1" >/dev/null; }
clear_all() { blixard ps -aq -f label=load | xargs -r blixard rm -f --wait >/dev/null; }
# These two stay for the whole run. The first holds most of its memory, like a database. Both fill the rest with
# their page cache.
churn='while dd if=/dev/zero of=/file bs=1M count=200 conv=fsync; do sleep 20; done'
for mib in 70 20; do
    blixard run -d -q --name "holds-$mib" -m 160M --disk 256M --tmpfs /held:size=150M busybox \
        sh -c "dd if=/dev/zero of=/held/file bs=1M count=$mib; $churn" >/dev/null
done
rounds=0
while [ $SECONDS -lt $end ]; do
    for _ in $(seq 12); do
        run 'sleep 1000'
        clear_all
    done
    for _ in 1 2 3; do run 'while dd if=/dev/urandom of=/file bs=1M count=100 conv=fsync; do :; done' --wait ready & done
    wait
    sleep 15
    for _ in $(seq 6); do run 'while :; do :; done' & done
    wait
    sleep 10
    clear_all
    sleep 10
    rounds=$((rounds + 1))
done
samples=$(curl -fsS --unix-socket /run/blixard/node.sock 'http://node/v1/stats/history?node=rig0' | grep -o at_ms | wc -l)
events=$(curl -fsS --unix-socket /run/blixard/node.sock http://node/v1/events)
grep '"action":"anomaly"' <<<"$events" || :
echo "thousandths of full memory:" "$(curl -fsS --unix-socket /run/blixard/node.sock http://node/v1/stats |
    grep -o '"memory_full_permille":[0-9]*' | cut -d : -f 2 | xargs)"
echo "$rounds rounds, $(grep -c '"action":"started"' <<<"$events") starts, $samples samples of each host:" \
    "$(grep -c '"action":"anomaly"' <<<"$events" || :) anomalies"
