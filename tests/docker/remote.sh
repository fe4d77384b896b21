#!/usr/bin/env bash
# Runs a gateway as on a user's computer: with a network of its own, and without the folder of the node.
#   remote.sh FOLDER      on a host of the lab; FOLDER has the downloaded packages
set -euo pipefail
[ "$(cat /run/systemd/container)" = blixard-lab ] || { echo "this script is only for hosts of the lab" >&2; exit 2; }
[ $# = 2 ] || exec unshare --net --mount bash "$0" "$1" inside
cd "$(mktemp -d)"
ip link set lo up
touch node.sock
mount --bind /run/blixard/node.sock node.sock
mount -t tmpfs none /run
dpkg-deb -x "$1"/var/cache/apt/archives/docker-cli_*.deb client
export BLIXARD_HOST=unix://$PWD/node.sock DOCKER_HOST=unix://$PWD/docker.sock PATH=$PWD/client/usr/bin:$PATH
patiently() { curl -fs --retry 60 --retry-delay 1 --retry-all-errors "$@"; }
serve() {
    blixard docker serve --socket docker.sock &
    gateway=$!
    patiently -o /dev/null --unix-socket docker.sock http://localhost/_ping
}
refused() { if "${@:2}" 2>error; then echo "not refused: ${*:2}" >&2 && exit 1; else grep "$1" error; fi; }
serve
trap 'kill $gateway' EXIT
blixard image import -q --name web /opt/images/busybox.tar

mkdir site
echo hello >site/index.html
refused 'cannot be shared' docker create -v "$PWD/site:/site" web true
docker run -d --name web -p 8080:80 -p 80 -v "$PWD/site:/site:ro" web httpd -f -h /site
[ "$(patiently http://localhost:8080/)" = hello ]
chosen=$(docker port web 80 | grep -v :8080 | cut -d : -f 2)
kill $gateway
wait $gateway
serve
[ "$(curl -fs "http://127.0.0.1:$chosen/")" = hello ]

docker kill web
refused 'Failed to connect' curl -fsS http://127.0.0.1:8080/
docker run -d --name other web sleep 9999
blixard port-forward other 8080:80 >listening &
until [ -s listening ]; do sleep 0.1; done
refused 'in use' docker start web
kill $!
[ "$(docker inspect -f '{{.State.Running}}' web)" = false ]
echo passed
