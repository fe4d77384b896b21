#!/bin/bash
# Builds images with Debian's Buildah, as a user of one project. It runs on a host of a lab, after buildah.sh
# has run on this machine.
#   builds.sh [dockerfile|interruptions|compose]...
# shellcheck disable=SC2016 # guests and builds expand these variables
set -eu
folder=$(mktemp -d)
# shellcheck source=tests/commands.sh
. /opt/source/tests/commands.sh
cd "$folder"

try blixard image import /opt/images/buildah.tar --name buildah --common
ss -Hltn 'sport = 7440' | grep -q . || blixard cluster init --address=10.77.0.1:7440 --trusted-network >/dev/null
BLIXARD_TOKEN=$(blixard token create --role user --project shop builds)
echo 'permit (principal == Token::"builds", action == Action::"image:save", resource);' >builds.cedar
as_root() { env -u BLIXARD_TOKEN -u BLIXARD_HOST -u BLIXARD_PROJECT blixard "$@"; }
export BLIXARD_TOKEN BLIXARD_HOST=https://10.77.0.1:7440 BLIXARD_PROJECT=shop
export BLIXARD_BUILDER_IMAGE=buildah BLIXARD_BUILDER_CPUS=1 BLIXARD_BUILDER_MEMORY=512M

# ends CODE TEXT COMMAND...: the command ends with this code, and its messages have the text.
ends() {
    local expected=$1 text=$2 code=0
    shift 2
    step "\$ $*"
    "$@" >printed 2>messages || code=$?
    { [ $code = "$expected" ] && grep -qF -- "$text" messages; } || fail "exit code $code: $(cat messages)"
}
no_vms() { [ -z "$(blixard ps -aq)" ]; }
digest() { blixard image inspect "$1" | jq -r '.[0].digest'; }

dockerfile() {
    try blixard builder prune -f
    mkdir -p app/docs
    echo hello >app/greeting
    touch app/private.key app/docs/keep app/docs/drop
    printf '%s\n' '*.key' docs '!docs/keep' >app/.dockerignore
    cat >outside.dockerfile <<'END'
ARG BASE=nothing
FROM $BASE AS busybox
COPY . /app
RUN --mount=type=secret,id=word cat /run/secrets/word /proc/sys/kernel/random/uuid >/app/made
FROM busybox AS result
CMD find /app -type f | sort | xargs; head -n 1 /app/made
FROM scratch
RUN false
END
    echo 'a secret' >word
    local build=(blixard build -f outside.dockerfile --build-arg BASE=busybox --target result --label 'a=b, "$c"'
        --secret "id=word,src=word")
    ends 3 'cannot read app/Dockerfile' blixard build app
    ends 1 'line 2' blixard build - <<<$'FROM busybox\nRUM true'
    ends 0 'Copying busybox from the cluster' "${build[@]}" -t app -t app:1 app
    is $'app\napp:1' cat printed
    try no_vms
    is 'shop b, "$c"' jq -r '.[0] | "\(.project) \(.config.labels.a)"' <(blixard image inspect app:1)
    is $'/app/.dockerignore /app/docs/keep /app/greeting /app/made\na secret' blixard run --rm app

    # An ignored file does not count for the cache.
    echo changed >app/private.key
    ends 0 'Using cache' "${build[@]}" -t again app
    is "$(digest app)" digest again
    refused grep Copying messages
    is fresh "${build[@]}" -q --no-cache -t fresh app
    refused test "$(digest app)" = "$(digest fresh)"

    ends 2 'is not possible' blixard build --network none --add-host db:192.0.2.7 app
    ends 1 192.0.2.7 blixard build -q -t app --add-host db=192.0.2.7 -f - app \
        <<<$'FROM app\nRUN grep -w db /etc/hosts; exit 7'
    try grep -q 'exit status 7' messages
    is "$(digest again)" digest app
    ends 1 'has no buildah' blixard build --builder-image busybox - <<<'FROM busybox'
    try no_vms

    printf 'FROM scratch\nCOPY greeting /\n' >app/Dockerfile
    ends 0 Importing blixard build - < <(tar -C app -cz .)
    try grep -qx 'build:[0-9a-f]\{12\}' printed
}

interruptions() {
    printf 'FROM busybox\nRUN echo be""gun; sleep 1000\n' >endless
    command blixard build - <endless 2>first &
    local client=$!
    soon 600 grep -q '^begun' first
    is other blixard build -q -t other - <<<$'FROM scratch\nENV A=b'
    is build-cache-2 blixard builder prune -f
    kill -KILL $client
    # The time to live would take a minute from the last renewal.
    soon 40 no_vms
    is build-cache-1 blixard builder prune -f
}

compose() {
    mkdir -p site/web
    cat >site/compose.yaml <<'END'
services:
  web:
    build: {context: web, args: [WORD]}
    stop_grace_period: 0s
END
    printf '%s\n' 'FROM busybox' 'ARG WORD' 'ENV WORD=$WORD' 'COPY . /app' 'CMD ["sleep", "1000"]' \
        >site/web/Dockerfile
    local compose=(blixard compose -f site/compose.yaml)
    WORD=first try "${compose[@]}" up -d
    is first "${compose[@]}" exec -T web sh -c 'echo $WORD'
    is site-web "${compose[@]}" build --build-arg WORD=second
    is second jq -r '.[0].config.env.WORD' <(blixard image inspect site-web)
    touch site/web/new
    WORD=third try "${compose[@]}" up -d --build
    is third "${compose[@]}" exec -T web sh -c 'echo $WORD'
    sed -i 's/args:/ssh: [default], &/' site/compose.yaml
    ends 2 'has no `ssh`' "${compose[@]}" build
    try "${compose[@]}" down
}

ends 7 'cannot build on the image busybox' blixard build - <<<'FROM busybox'
try as_root policy put builds.cedar
[ $# != 0 ] || set -- dockerfile interruptions compose
for part; do "$part"; done
