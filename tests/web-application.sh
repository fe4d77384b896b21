#!/bin/sh
# A typical web application from a compose file: proxy, application, PostgreSQL with a volume, and a nightly
# job. Another host reads its pages while the application gets a new image. Its database goes back to an
# earlier snapshot. After `rm` of all its VMs, `apply` brings it back with its data.
# Needs two disposable hosts, the first with a node that is ready.
#   web-application.sh FOLDER-OF-IMAGES      made by `images.sh build`
set -eu
here=$(cd "$(dirname "$0")" && pwd)
. "$here/commands.sh"
images=$1
folder=$(mktemp -d "${TMPDIR:-/var/tmp}/shop.XXXXXX")
reader=""
trap '[ -z "$reader" ] || kill "$reader" 2>/dev/null || :; rm -rf "$folder"' EXIT

mkdir -p "$folder/shop/proxy"
cd "$folder/shop"
cat >proxy/nginx.conf <<'FILE'
events {}
http {
    access_log off;
    upstream app {
        # Without this one failure excludes a server for 10 s, in which the other one may be updated.
        server shop-app-1 max_fails=0;
        server shop-app-2 max_fails=0;
    }
    server {
        location / {
            proxy_pass http://app/cgi-bin/orders;
            proxy_connect_timeout 5s;
            proxy_read_timeout 30s;
            proxy_next_upstream error timeout http_502;
        }
    }
}
FILE
cat >compose.yaml <<'FILE'
services:
  proxy:
    image: nginx
    command: [nginx, -c, /etc/shop/nginx.conf, -g, "daemon off;"]
    ports: ["8080:80"]
    volumes: ["./proxy:/etc/shop:ro"]
    depends_on: [app]
    healthcheck: {disable: true}
  app:
    image: "shop:${VERSION:-1}"
    deploy: {replicas: 2}
    depends_on: {db: {condition: service_healthy}}
    healthcheck:
      test: ["CMD", "busybox", "wget", "-qO-", "http://127.0.0.1/cgi-bin/orders"]
      interval: 5s
      timeout: 60s
      retries: 10
      start_period: 15m
  db:
    image: postgres
    volumes: ["rows:/var/lib/postgresql/data"]
    healthcheck:
      test: ["CMD", "pg_isready", "-h", "127.0.0.1", "-t", "50"]
      interval: 5s
      timeout: 60s
      retries: 10
      start_period: 15m
  backup:
    image: postgres
    entrypoint: [pg_dump, -h, db]
    depends_on: [db]
    x-schedule: "0 3 * * *"
volumes:
  rows: {driver_opts: {size: 1G}}
FILE

sql() { blixard compose exec -T db psql -h 127.0.0.1 -Atc "$1" </dev/null; }
# What the other host reads.
outside() { ssh -n rig1 "curl -sS -m 120 http://10.77.0.1:8080/"; }
shows() {
    page=$(outside)
    [ "$page" = "$1" ] || { printf 'the page is "%s"\n' "$page"; return 1; }
}

blixard kernel inspect default >/dev/null 2>&1 || import_kernel
try blixard image import "$images/nginx.tar" --name nginx
try blixard image import "$images/postgres" --name postgres
for version in 1 2; do try blixard image import "$images/shop-$version.tar" --name "shop:$version"; done

try blixard compose up -d db
soon 900 sql "CREATE TABLE IF NOT EXISTS orders (item text)"
try sql "INSERT INTO orders VALUES ('apples')"
try blixard compose up -d
soon 600 shows "1: apples"

step "the application gets a new image while another host reads its pages"
ssh -n rig1 'while :; do curl -sS -m 300 http://10.77.0.1:8080/ || echo lost; sleep 1; done' >"$folder/pages" 2>&1 &
reader=$!
soon 300 grep -qx "1: apples" "$folder/pages"
VERSION=2 try blixard compose up -d
is "2: apples" outside
is "2: apples" outside
kill "$reader" || fail "the other host stopped reading: $(tail "$folder/pages")"
wait "$reader" || :
reader=""
sort "$folder/pages" | uniq -c | head -n 50
! grep -vqx '[12]: apples' "$folder/pages" || fail "an answer was lost"
grep -qx "2: apples" "$folder/pages" || fail "nobody could read the new version before both VMs had it"

step "the nightly job writes a backup"
blixard job run -f shop-backup >"$folder/backup" 2>&1 || fail "exit code $?: $(tail -n 50 "$folder/backup")"
grep -q apples "$folder/backup" || fail "the backup lacks the order: $(tail -n 50 "$folder/backup")"
try has apples blixard job logs shop-backup

step "the database goes back to a snapshot"
try blixard volume snapshot shop-rows yesterday
try sql "DELETE FROM orders"
is "2: " outside
try blixard compose stop db
try blixard volume restore shop-rows yesterday
VERSION=2 try blixard compose up -d
soon 600 shows "2: apples"

step "the application survives rm and apply"
try blixard rm -f shop-proxy-1 shop-app-1 shop-app-2 shop-db-1
is "" blixard ps -a -q -l blixard.app=shop
VERSION=2 try blixard apply -f compose.yaml
soon 600 shows "2: apples"
VERSION=2 is "" blixard diff -f compose.yaml

try blixard compose down -v
is "" blixard ps -a -q
is "" blixard volume ls -q -l blixard.app=shop
step "web application: no page was lost during an update, and the data outlived their VMs"
