#!/usr/bin/env bash
# Creates the resources that feature level 18 has added, on the hosts n1 to n3 of record-hosts.sh. Their
# guests are the stand-ins of tests/data. Between the two halves, a node stops storing its state.
#   fill-hosts.sh first|second
set -eEu -o pipefail
trap 'echo "line $LINENO has failed: $BASH_COMMAND" >&2' ERR
small=(--pull never --memory 64M --disk 16M)

# run NODE NAME OPTION...
run() { blixard run -d --wait ready "${small[@]}" --constraint "node=$1" --name "${@:2}" img serve; }
retry() { timeout 60 bash -c "until $1; do sleep 0.2; done" >/dev/null 2>&1; }

settings() {
    blixard cluster mesh --trusted-network --range 10.47.192.0/18 --vxlan-port 5000
    blixard node set n1 --label zone=a --label edge=true --drain-when-slow --taint slow=yes:prefer-no-schedule
    blixard node set n2 --label zone=b --reserve-memory 128M
    blixard node drain --wait n3
    blixard node reboot --for 1m n3
    blixard node reboot --for 0s n3
    blixard node uncordon n3
    blixard defaults set --cluster --vcpus 1 --memory 96M --disk 32M
    blixard defaults set -p team --memory 64M --storage local
    blixard quota set -p team --vms 9 --disk 10G --images 1G
    blixard outbound set -p team 198.51.100.0/24:8000-8100 '*.example.com:443'
    blixard -q token create operator --role operator -p team >operator.token
    echo 'forbid (principal, action == Action::"backup:delete", resource);' >keep.cedar
    blixard policy put -p team keep.cedar
    printf 'first value' | blixard secret set password
    blixard image import -p team --private image.tar --name own:1
    blixard image tag -p team own:1 own:stable
    mkdir folder
    chown 7:8 folder
    # The command must run on the host of its node.
    # shellcheck disable=SC2016 # the inner shell expands it
    unshare --mount sh -ec 'mount --bind 1/run/boot-id /proc/sys/kernel/random/boot_id
        blixard share --declarations shares add "$PWD/folder" --name folder --projects default,team'
}

networks() {
    blixard network create front --subnet 10.99.0.0/24 --ip-range 10.99.0.128/25 --gateway 10.99.0.254
    blixard network add-subnet front 10.99.8.0/24
    blixard network create back --internal
    blixard network update back --ipv6-names
    blixard network allow front back --port 5432 --port 53/udp
    blixard network create -p team own
    blixard network allow team/own front
}

vms() {
    blixard volume create rows --size 16M --label kind=rows
    blixard volume create files --size 16M --shared
    run n1 db -l tier=db -e 'GREETING=grüß "dich"' -v rows:/rows --network back --secret password=PASSWORD \
        --annotation 'note=two words' --stop-timeout 70 --on-node-loss wait --isolated --outbound none
    blixard exec db put /file disk-of-db + put /rows/file rows-of-db + sync
    blixard volume snapshot rows monday
    blixard snapshot db before

    run n2 web -l app=web -l "rule=$(printf 'Host(a) || %.0s' {1..20})" --restart always \
        --network name=front,alias=Www.site,ip=10.99.0.9,mac-address=02:42:ac:11:00:02 --network back \
        --publish 8080:80 --publish 127.0.0.1:5353:53/udp --link db:database --hostname my_www \
        --domainname example.com --dns-search example.org --dns-option ndots:2 \
        --add-host many:192.0.2.8 --add-host many:2001:db8::8 --outbound 10.0.0.0/8:443 \
        --read-only --tmpfs /tmp:size=8m,mode=1777 --shm-size 16M \
        --mount type=volume,src=pages,dst=/pages,volume-subpath=site,volume-nocopy,size=16M \
        --ulimit nofile=1024:2048 --cap-drop ALL --cap-add NET_BIND_SERVICE --group-add 7 --pids-limit 99 \
        --security-opt no-new-privileges --sysctl net.core.somaxconn=1024 --stop-signal INT \
        --oom-score-adj 5 -e UNSET_VARIABLE --health-http 80/health --health-interval 1h \
        --health-start-period 1m --health-start-interval 1s
    blixard update web --memory 96M

    # A suspended VM does not expire. The memory of one with secrets is encrypted.
    run n1 suspended --ttl 365d --on-expiry suspend --idle-suspend 24h
    run n2 sealed --secret password
    run n3 paused --health-tcp 80
    for vm in suspended sealed paused; do
        blixard exec $vm put /file on-disk + sync + put /cached "of-$vm"
    done
    blixard update suspended --ttl 300d
    blixard suspend suspended sealed
    blixard pause paused

    printf '#cloud-config\nhostname: cloud\n' >user-data
    blixard create --pull never --name created --rm --user-data user-data --cloud-user anna img serve
    retry 'blixard share ls | grep folder'
    blixard create "${small[@]}" --name sharing --share folder/sub:/folder:ro -v files:/files img serve
    blixard run -d --rm "${small[@]}" --name removed img exit 0
    blixard run -d --wait ready -p team --pull never --name own --network own own:stable serve
    blixard restart -p team own
    blixard stop -p team own
    blixard start -p team --rescue own
    blixard stop -p team own
    blixard run "${small[@]}" --name nightly --schedule @daily --retries 1 -v rows:/rows:ro img exit 0
    blixard job pause nightly
    blixard job run --follow nightly
}

moves() {
    blixard node cordon n2 n3
    blixard run -d --wait ready "${small[@]}" --name moved -v luggage:/data:size=16M img serve
    blixard run -d --wait ready "${small[@]}" --name picky img picky
    blixard node uncordon n2 n3
    blixard exec moved put /data/file luggage + sync
    blixard migrate moved --to n2
    if blixard migrate picky --to n2; then false; fi
    blixard exec picky put /file disk-of-parent + sync + put /cached of-parent
    blixard fork --suspended --node n3 picky twin
    blixard snapshot picky early
    blixard exec picky put /file replaced + sync
    blixard stop picky
    blixard restore picky early
    blixard volume clone rows@monday copy
    blixard volume move copy --node n3
}

services() {
    blixard service create site --selector app=web --network front --publish 8081:80 --alias shop-window \
        --label tier=front --drain 5s
    blixard service update site --prefer-zone=false
    blixard service create gone --selector app=none
    blixard service rm gone
    blixard address-pool create lan 192.0.2.64/28 192.0.2.100-192.0.2.119 2001:db8::1:0/112
    blixard address-pool create own --for-project team 192.0.2.50
    blixard address-pool create gone 192.0.2.51
    blixard address-pool rm gone
    blixard address add --vm web 192.0.2.64
    blixard address add --service site 192.0.2.65
    blixard address add --vm moved 192.0.2.66
    blixard address release 192.0.2.66
    # The hosts have no IPv6 address in the LAN.
    if blixard address add --vm web --ipv6; then false; fi
}

applications() {
    cat >shop.yaml <<'END'
name: shop
vms:
  app:
    image: img
    command: [serve]
    replicas: 2
    memory: 64M
    disk: 16M
    service: { drain: 0s }
    health: { tcp: 80, interval: 1s }
    env: { EDITION: first }
END
    blixard apply -f shop.yaml
    sed -i s/first/second/ shop.yaml
    blixard apply -f shop.yaml
    blixard scale app=1

    cat >compose.yaml <<'END'
name: blog
services:
  db:
    image: img
    command: serve
    pull_policy: never
    mem_limit: 128M
    volumes: ['posts:/posts', /cache]
    secrets: [key]
volumes: { posts: }
secrets: { key: { environment: BLOG_KEY } }
END
    BLOG_KEY=value blixard compose up -d
    blixard exec blog-db-1 put /posts/file post + sync
}

backups() {
    mkdir nas spare
    blixard backup target add nas "$PWD/nas"
    blixard backup target add spare "$PWD/spare"
    blixard backup target rm spare
    blixard -q backup key >recovery.key
    blixard -q backup create vm:db >first.backup
    # The next backup of this disk reads only what has changed.
    blixard exec db put /file changed + sync
    blixard backup verify "$(cat first.backup)"
    blixard backup rm "$(blixard -q backup create volume:copy)"
    blixard backup create -p team project
    blixard backup restore vm:db --as restored --no-start

    blixard schedule create weekly --backup project --cron '0 3 29 2 *' --timezone Europe/Berlin \
        --keep-last 2 --keep-daily 7 --keep-within 30d
    blixard schedule create often --snapshot vm:db --cron '0 4 29 2 *' --keep-last 1
    blixard schedule create gone --snapshot volume:rows --cron @yearly
    blixard schedule rm gone
    for name in often often weekly; do blixard schedule run $name; done
    blixard schedule pause often weekly
    blixard backup target sync nas
    blixard secret rotate-key
    blixard cluster backup create
}

case $1 in
first)
    settings
    networks
    vms
    ;;
second)
    moves
    services
    applications
    backups
    ;;
esac
