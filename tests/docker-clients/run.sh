#!/bin/sh
# Runs clients against a gateway, on a host of a lab that has the folder of prepare.sh as /opt/work.
#   run.sh testcontainers | docker-py [OPTION OF PYTEST]...
set -eu
[ -e /etc/rig/segment ] || { echo "this runs only on a host of a lab" >&2 && exit 2; }
here=/opt/source/tests/docker-clients tools=/opt/source/target/e2b
export PATH="$tools/runtime/bin:$PATH" PYTHONPATH="$tools/docker/python:$here" PYTHONDONTWRITEBYTECODE=1
export DOCKER_HOST=unix:///run/docker-clients.sock TESTCONTAINERS_RYUK_DISABLED=true
export BLIXARD_BUILDER_IMAGE=buildah BLIXARD_BUILDER_CPUS=1 BLIXARD_BUILDER_MEMORY=512M
cd "$(mktemp -d)"

# A registry on this host stands in for Docker Hub.
echo '127.0.0.1 registry-1.docker.io' >>/etc/hosts
printf '[registries]\nplain-http = ["registry-1.docker.io"]\n' >>/etc/blixard/node.toml
systemctl reload blixard-node
echo "{version: 0.1, storage: {filesystem: {rootdirectory: $PWD/registry}}, http: {addr: '127.0.0.1:80'}}" >registry.yml
/opt/work/docker-registry serve registry.yml >registry.log 2>&1 &
blixard docker serve --socket "${DOCKER_HOST#unix://}" >gateway.log 2>&1 &
await() { curl -so /dev/null --retry 100 --retry-delay 1 --retry-all-errors "$@"; }
await http://127.0.0.1/v2/
await --unix-socket "${DOCKER_HOST#unix://}" http://localhost/_ping

testcontainers() {
    python "$here/push.py" postgres:latest
    # Node looks for packages beside the file that imports them.
    cp "$here/postgres.mjs" .
    ln -s "$tools/docker/node_modules" .
    for client in "python $here/postgres.py" "node postgres.mjs"; do
        $client || return
        left=$(blixard ps -aq && blixard volume ls -q)
        [ -z "$left" ] || { echo "$client has left $left" && return 1; }
        echo "$client: passed"
        blixard image rm postgres
    done
}

docker_py() {
    python "$here/push.py" alpine:3.10 alpine:latest hello-world:latest
    # The tests prune the images of the project, and the builder has no way to the registry.
    blixard pull -q --common alpine
    case $* in *"not build"*) ;; *) blixard image import -q --common --name buildah /opt/images/buildah.tar ;; esac
    cp -r /opt/work/tests .
    python -m pytest -p expectations -p no:cacheprovider -v --tb=short -ra --durations=5 tests/integration "$@"
}

part=$(echo "$1" | tr - _)
shift
"$part" "$@" || { cat gateway.log && exit 1; }
