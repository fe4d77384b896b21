#!/bin/sh
# PostgreSQL under pgbench is backed up to an S3 server. Then all hosts are wiped, and one command restores the
# cluster with a consistent database. Needs the first of three disposable hosts that form a cluster.
#   disaster.sh FOLDER-OF-IMAGES FOLDER-OF-TOOLS      `images.sh build` makes images; tools are weed and restic
set -eu
here=$(cd "$(dirname "$0")" && pwd)
. "$here/commands.sh"
images=$1 weed=$2/weed restic=$2/restic
folder=$(mktemp -d "${TMPDIR:-/var/tmp}/disaster.XXXXXX")
server=""
trap '[ -z "$server" ] || kill "$server"; rm -rf "$folder"' EXIT
cd "$folder"

export AWS_ACCESS_KEY_ID=tester AWS_SECRET_ACCESS_KEY=secret-of-the-tester
bucket=http://10.77.0.1:8333/backups
place=s3:$bucket/main

start_server() {
    mkdir s3
    jq -n '{identities: [{name: "tester", actions: ["Admin"],
        credentials: [{accessKey: env.AWS_ACCESS_KEY_ID, secretKey: env.AWS_SECRET_ACCESS_KEY}]}]}' >s3.json
    "$weed" server -ip=127.0.0.1 -dir=s3 -s3 -s3.ip.bind=10.77.0.1 -s3.config=s3.json -s3.port.iceberg=0 \
        -volume.max=50 -master.volumeSizeLimitMB=256 -master.electionTimeout=200ms >s3.log 2>&1 &
    server=$!
    soon 120 curl -fsS --aws-sigv4 aws:amz:us-east-1:s3 -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \
        -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" -X PUT -d '' $bucket
}

sql() { blixard exec db psql -h 127.0.0.1 -Atc "$1"; }
transactions() { sql 'SELECT count(*) FROM pgbench_history'; }
has_more_than() { [ "$(transactions)" -gt "$1" ]; }
all_vote() { blixard -o json cluster status | jq -e '.voters | length == 3'; }

# Each transaction of pgbench adds the same amount to four tables.
sums='SELECT count(DISTINCT s) FROM (SELECT sum(abalance) s FROM pgbench_accounts
    UNION ALL SELECT sum(tbalance) FROM pgbench_tellers UNION ALL SELECT sum(bbalance) FROM pgbench_branches
    UNION ALL SELECT sum(delta) FROM pgbench_history) sums'

start_server
try blixard image import "$images/postgres" --name postgres
printf hush | try blixard secret set word
try blixard network create back
try blixard run -d --name db --memory 512M --constraint node=rig1 --network back --secret word \
    -v pgdata:/var/lib/postgresql/data:size=2G postgres
try blixard -p other run -d --name notes --memory 256M -v files:/files:size=10G busybox sleep 100000
soon 900 blixard exec db pg_isready -h 127.0.0.1
try blixard -p other exec notes sh -c 'echo kept >/note'
try blixard exec db pgbench -h 127.0.0.1 -q -i

step "two backups while pgbench runs"
(export AWS_SECRET_ACCESS_KEY=wrong; refused blixard backup target add s3 $place)
try blixard backup target add s3 $place
blixard -q backup key >recovery.key
try blixard exec db sh -c 'setsid pgbench -h 127.0.0.1 -n -c 2 -T 3000 >/dev/null 2>&1 &'
soon 300 has_more_than 50
try blixard backup create vm:db
soon 300 has_more_than $(($(transactions) + 200))
before=$(transactions)
try blixard backup create project
after=$(transactions)
[ "$after" -gt "$before" ] || fail "pgbench did not run during the backup"

step "the second backup of a volume of 10 GiB reads little more than the 100 MiB that have changed"
# write MIB: fills the beginning of a file with copies of a new random block.
write() {
    try blixard -p other exec notes sh -ec "head -c 1048576 /dev/urandom >/tmp/block
        for _ in \$(seq $1); do cat /tmp/block; done 1<>/files/big"
}
write 300
try blixard -p other backup create volume:files
write 100
read_mib=$(blixard -p other -o json backup create volume:files | jq '.progress.done / 1048576 | floor')
step "it has read $read_mib MiB"
[ "$read_mib" -le 150 ] || fail "that is more than 150 MiB"
digest=$(blixard -p other exec notes md5sum /files/big)
try blixard -p other backup create project
try blixard cluster backup create
try blixard backup ls -o wide

step "all hosts are wiped"
for host in rig2 rig1 rig0; do
    try ssh $host 'sh /opt/source/nix/systemd/install.sh --purge && rm -rf /var/lib/blixard'
done
for host in rig0 rig1 rig2; do try ssh $host sh /opt/source/nix/systemd/install.sh /opt/blixard; done
soon 60 blixard cluster init --address 10.77.0.1:7440
for number in 1 2; do
    soon 60 blixard cluster token create
    try ssh rig$number blixard join --address 10.77.0.$((number + 1)):7440 "$(blixard -q cluster token create)"
done
soon 120 all_vote
is "" blixard ps -a -A -q

step "one command restores everything"
head -c 32 /dev/urandom | base64 >wrong
refused blixard cluster restore from $place --key-file wrong
try blixard cluster restore from $place --key-file recovery.key --start
soon 900 blixard exec db pg_isready -h 127.0.0.1
is 1 sql "$sums"
restored=$(transactions)
if [ "$restored" -lt "$before" ] || [ "$restored" -gt "$after" ]; then
    fail "$restored transactions were restored; the backup was taken between $before and $after"
fi
try blixard exec db pg_amcheck -h 127.0.0.1 --install-missing --heapallindexed
is hush blixard exec db cat /run/secrets/word
soon 300 blixard -p other exec notes true
is kept blixard -p other exec notes cat /note
is "$digest" blixard -p other exec notes md5sum /files/big
try blixard cluster restore finish

step "the new cluster continues in the same repositories, and restic accepts them"
try blixard backup create vm:db
for repository in projects/default projects/other cluster; do
    try "$restic" --no-cache --password-file recovery.key -r $place/$repository check --read-data
done
step "disaster: $restored transactions are back, and the database is consistent"
