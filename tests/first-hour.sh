#!/bin/sh
# Runs commands of docs/cli.md that users of Docker, Incus, compose files or kubectl try in their first hour.
# Needs a disposable host with a node that is ready (`blixard dev`).
#   first-hour.sh FOLDER-OF-IMAGES docker|incus|compose|kubectl|extras...
set -eu
. "$(dirname "$0")/commands.sh"
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

# inside VM HOST PORT: reads a page inside a VM. Busybox is static and cannot resolve names.
inside() {
    blixard exec "$1" timeout 20 bash -c 'exec 3<>"/dev/tcp/$0/$1"; printf "GET / HTTP/1.0\r\n\r\n" >&3; tail -n 1 <&3' "$2" "$3"
}

# A VM is ready when its workload has started, and a server needs a moment more until it listens.
listens() { soon 120 curl -sS -m 10 "$1"; }

docker() {
    mkdir site
    echo hello >site/index.html
    try blixard run -d --wait ready --name web -p 8080:80 -v ./site:/www busybox httpd -f -h /www
    listens http://127.0.0.1:8080/
    is hello page http://127.0.0.1:8080/
    host=$(ip -4 -o addr show eth0 | sed 's/.* inet \([0-9.]*\).*/\1/')
    is hello page "http://$host:8080/"
    is "80/tcp -> 0.0.0.0:8080
80/tcp -> [::]:8080" blixard port web
    refused blixard run -d --name thief -p 8080:80 busybox sleep 1

    try blixard run -d --wait ready --name client debian sleep 100000
    is hello inside client web 80
    is hello inside client web.default.internal 80
    is hello inside client "$host" 8080

    echo new >index.html
    try blixard cp index.html web:/www/index.html
    is new page http://127.0.0.1:8080/
    try blixard cp web:/www copy
    is new cat copy/index.html

    printf 'A=1\nB=two words\n' >variables
    try blixard run --rm --env-file variables -v data:/data busybox sh -c 'echo "$B" >/data/kept'
    is "two words" blixard run --rm -v data:/data:ro busybox cat /data/kept
    is data blixard volume ls -q
    is "client
web" blixard ps --filter status=running --sort name -o name
    try blixard stats --no-stream
    try blixard events --since 10m --filter vm=web
    try blixard rm -f web client
    try blixard volume rm data
}

incus() {
    try blixard run -d --wait ready --name box busybox sleep 100000
    try blixard exec box sh -c 'echo good >/etc/state'
    try blixard snapshot box clean
    try blixard exec box sh -c 'echo bad >/etc/state; sync'
    try blixard restore --stop box clean
    try blixard start box
    is good blixard exec box cat /etc/state

    try blixard update --now box --cpus 2 -m 320M --disk 2G
    is 2 blixard exec box nproc
    try blixard rename box case
    try blixard stop -t 1 case
    try blixard cp case:/etc/state state
    is good cat state
    try blixard rm case

    try blixard volume create data --size 64M
    try blixard run -d --wait ready --name disk -v data:/data busybox sleep 100000
    try blixard exec disk sh -c 'echo 1 >/data/a; sync'
    try blixard volume snapshot data monday
    try blixard volume grow data 128M
    refused blixard volume rm data
    try blixard rm -f disk

    # VMs of different networks reach each other only after `network allow`.
    try blixard network create back
    try blixard run -d --wait ready --name db --network back busybox sh -c 'echo rows >/index.html; exec httpd -f -h /'
    try blixard run -d --wait ready --name app debian sleep 100000
    address=$(blixard inspect db | sed -n 's/^ *"\([0-9]*\.[0-9.]*\)",*$/\1/p' | head -n 1)
    refused blixard exec app timeout 5 bash -c "exec 3<>/dev/tcp/$address/80"
    try blixard network allow default back
    soon 60 inside app "$address" 80
    is rows inside app "$address" 80
    is rows inside app db 80
    try blixard rm -f db app
    try blixard network rm back
}

compose() {
    mkdir shop
    cd shop
    cat >compose.yaml <<'FILE'
services:
  web:
    image: busybox
    command: ["sh", "-c", "[ -e /data/rows ] || echo rows >/data/rows; cp /data/rows /index.html; exec httpd -f -h /"]
    ports: ["8080:80"]
    environment: {GREETING: "${GREETING:-hello}"}
    volumes: ["rows:/data"]
    healthcheck: {test: ["CMD", "test", "-e", "/index.html"], interval: 1s}
  client:
    image: debian
    command: sleep 100000
    depends_on: {web: {condition: service_healthy}}
volumes:
  rows:
FILE
    try blixard compose config
    try blixard compose up -d
    listens http://127.0.0.1:8080/
    is rows page http://127.0.0.1:8080/
    is rows inside shop-client-1 web 80
    is hello blixard compose exec -T web sh -c 'echo $GREETING'
    GREETING=bye try blixard compose up -d
    is bye blixard compose exec -T web sh -c 'echo $GREETING'
    listens http://127.0.0.1:8080/
    is rows page http://127.0.0.1:8080/
    try blixard compose ps
    try blixard compose down -v
    cd ..
}

kubectl() {
    cat >app.yaml <<'FILE'
name: app
vms:
  web:
    image: busybox
    command: [sh, -c, "echo version $VERSION; exec httpd -f -h /etc"]
    env: {VERSION: one}
    replicas: 2
volumes:
  spare: 64M
FILE
    refused blixard diff -f app.yaml
    try blixard apply -f app.yaml
    is "" blixard diff -f app.yaml
    is "web-1
web-2" blixard ps --sort name -o name
    is spare blixard volume ls -q -l blixard.app=app

    sed 's/VERSION: one/VERSION: two/' app.yaml >next.yaml
    try blixard apply -f next.yaml
    is two blixard exec pod/web-2 -- sh -c 'echo $VERSION'
    soon 60 has "version two" blixard logs --since 1h --timestamps -l blixard.app=app
    try blixard apply --rollback -f next.yaml
    is one blixard exec pod/web-2 -- sh -c 'echo $VERSION'

    sed -i 's/replicas: 2/replicas: 1/' app.yaml
    try blixard apply -f app.yaml
    is web-1 blixard ps -o name
    try blixard delete -f app.yaml --volumes
    is "" blixard volume ls -q -l blixard.app=app
}

closed() { ! curl -sS -m 10 "$1"; }
attempts() { blixard job inspect "$1" | jq '.[0].runs[0].attempts'; }

# What all of them need a little later: addresses and names, snapshots with memory, backups, and jobs.
extras() {
    try blixard network create --subnet 10.123.0.0/24 own
    try blixard run -d --wait ready --name one --network own --ip 10.123.0.9 --hostname first \
        --network-alias pages --add-host old:192.0.2.7 -p 8081:80 busybox \
        sh -c 'echo one >/index.html; exec httpd -f -h /'
    is first blixard exec one hostname
    try has 192.0.2.7 blixard exec one cat /etc/hosts
    soon 60 has 10.123.0.9 blixard exec one nslookup -type=a pages.default.internal
    try has "nameserver 192.0.2.53" blixard run --rm --dns 192.0.2.53 busybox cat /etc/resolv.conf
    listens http://127.0.0.1:8081/
    try blixard update one --clear ports
    soon 60 closed http://127.0.0.1:8081/

    # /dev/shm is in memory only.
    try blixard exec one sh -c 'echo kept >/dev/shm/mark'
    try blixard snapshot --memory one before
    try blixard exec one rm /dev/shm/mark
    try blixard restore --stop one before
    is kept blixard exec one cat /dev/shm/mark
    try blixard snapshot rm one-before
    try blixard rm -f one
    soon 60 blixard network rm own

    try blixard run --rm -v original:/data:size=64M busybox sh -c 'echo rows >/data/file'
    try blixard volume clone original copy
    try blixard volume export copy -o disk.img
    try blixard volume import imported disk.img
    is rows blixard run --rm -v imported:/data busybox cat /data/file
    try blixard run --rm -v whole:/ busybox sh -c 'echo kept >/etc/state'
    is kept blixard run --rm -v whole:/ busybox cat /etc/state
    try blixard volume rm original copy imported whole

    refused blixard run --name fails --retries 1 busybox sh -c 'echo broken; exit 3'
    is 2 attempts fails
    try has broken blixard job logs fails
    refused blixard run --name slow --deadline 20s busybox sleep 100000
    try has deadline blixard job ls slow
    try blixard run --name minutely --schedule "* * * * *" busybox echo punctual
    soon 300 has punctual blixard job logs minutely
    try blixard job rm fails slow minutely
}

images=$1
shift
import_kernel
for image in busybox debian; do try blixard image import "$images/$image.tar" --name "$image"; done
for who; do
    printf '\n== %s\n' "$who"
    "$who"
done
