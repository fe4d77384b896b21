#!/bin/sh
# nginx and PHP-FPM on a shared volume, and PostgreSQL in ./pgdata, keep their data through a new image,
# `down` and `up`. Needs a disposable host with a node that is ready.
#   php-application.sh FOLDER-OF-IMAGES      made by `images.sh build`
set -eu
here=$(cd "$(dirname "$0")" && pwd)
. "$here/commands.sh"
images=$1
folder=$(mktemp -d "${TMPDIR:-/var/tmp}/blog.XXXXXX")
trap 'rm -rf "$folder"' EXIT

cd "$folder"
cat >nginx.conf <<'FILE'
events {}
http {
    server {
        root /site;
        location ~ \.php$ {
            include fastcgi.conf;
            fastcgi_pass php:9000;
        }
    }
}
FILE
cat >compose.yaml <<'FILE'
name: blog
services:
  web:
    image: nginx
    ports: ["8080:80"]
    volumes: ["site:/site:ro", "./nginx.conf:/etc/nginx/nginx.conf:ro"]
    depends_on: [php]
    healthcheck: {disable: true}
  php:
    image: "php:${VERSION:-1}"
    volumes: ["site:/site"]
    depends_on: {db: {condition: service_healthy}}
  db:
    image: postgres
    environment: {VERSION: "${VERSION:-1}"}
    volumes: ["./pgdata:/var/lib/postgresql/data"]
    # A missing folder belongs to root, so this does what the entry point of the official image does.
    user: root
    entrypoint:
      - sh
      - -c
      - chown postgres "$$PGDATA" && exec setpriv --reuid postgres --regid postgres --init-groups start postgres
    healthcheck:
      test: ["CMD", "pg_isready", "-h", "127.0.0.1", "-t", "50"]
      interval: 5s
      timeout: 60s
      retries: 10
      start_period: 15m
volumes:
  site:
FILE
site=http://127.0.0.1:8080

blixard kernel inspect default >/dev/null 2>&1 || import_kernel
try blixard image import "$images/nginx.tar" --name nginx
try blixard image import "$images/postgres" --name postgres
for version in 1 2; do try blixard image import "$images/php-$version.tar" --name "php:$version"; done

step "PHP writes a row and a file, which nginx serves"
try blixard compose up -d
soon 600 has "1: " page "$site/index.php"
is "1: apples" page "$site/index.php?add=apples"
is receipt page "$site/apples.txt"

step "PHP gets a new image, and PostgreSQL a new configuration"
export VERSION=2
try blixard compose up -d
soon 600 has "2: apples" page "$site/index.php"
is "2: apples pears" page "$site/index.php?add=pears"

step "down and up"
try blixard compose down
is "" blixard ps -a -q
try blixard compose up -d
soon 600 has "2: apples pears" page "$site/index.php"
for item in apples pears; do is receipt page "$site/$item.txt"; done

try blixard compose down -v
is "" blixard volume ls -q -l blixard.app=blog
try grep -rq pears pgdata/base
step "PHP application: rows and files outlived a new image and down"
