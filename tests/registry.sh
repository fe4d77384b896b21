#!/bin/sh
# Three nodes run an image from Debian's docker-registry, which has TLS and a password, and pull it once.
#   registry.sh PROGRAMS GUEST-IMAGES
#
# The agents are simulated, so no guest starts. AGENT names their program; the default is the one that
# `build.sh --example agent` has built. Without root the script needs user namespaces.
set -eu
if [ "${1:-}" != --inside ]; then
    [ $# = 2 ] || { echo "usage: $0 PROGRAMS GUEST-IMAGES" >&2; exit 2; }
    [ "$(id -u)" = 0 ] || exec unshare --map-root-user --net sh "$0" --inside "$@"
    exec unshare --net sh "$0" --inside "$@"
fi
here=$(cd "$(dirname "$0")" && pwd)
. "$here/commands.sh"
programs=$(realpath "$2") guests=$(realpath "$3")
agent=${AGENT:-$programs/agent}
[ -x "$agent" ] || { echo "there is no simulated agent: sh tests/build.sh --example agent" >&2; exit 2; }
folder=$(mktemp -d "${TMPDIR:-/var/tmp}/registry.XXXXXX")
started="" longest=120
# shellcheck disable=SC2086 # a list of process ids
trap '[ -z "$started" ] || { kill $started; kill -s CONT $started; } 2>/dev/null || :; wait; rm -rf "$folder"' EXIT
trap 'exit 130' INT TERM
unset http_proxy https_proxy all_proxy HTTP_PROXY HTTPS_PROXY ALL_PROXY
unset DOCKER_AUTH_CONFIG REGISTRY_AUTH_FILE BLIXARD_TOKEN BLIXARD_PROJECT
export PATH="$programs:$PATH:/usr/sbin:/sbin" DOCKER_CONFIG="$folder/docker"
mkdir "$folder/docker" "$folder/logs" "$folder/state" "$folder/modules"

report() { tail -n 15 "$folder"/logs/* | cut -c 1-300; }
# on NODE ARGUMENT...: runs blixard through this node.
on() {
    socket=$folder/$1/node.sock
    shift
    blixard -H "unix://$socket" "$@"
}
# encoded PASSWORD: the credentials as they are in Docker's configuration and in requests.
encoded() { printf 'ann:%s' "$1" | base64; }
log_in() { printf '{"auths":{"%s":{"auth":"%s"}}}\n' "$registry" "$(encoded "$1")" >"$DOCKER_CONFIG/config.json"; }
# fails_with TEXT ARGUMENT...: `run` through a follower fails within seconds, and its message has the text.
fails_with() {
    cause=$1 longest=10 code=0
    shift
    step "\$ on b run -d $*"
    on b run -d "$@" >"$folder/message" 2>&1 || code=$?
    longest=120
    tee -a "$folder/logs/refusals" <"$folder/message"
    case $code in 0 | 124) fail "exit code $code" ;; esac
    grep -qF -- "$cause" "$folder/message" || fail "the message does not say \"$cause\""
}
# The digests of the blobs that the registry has sent, one line for each download.
downloads() { sed -n 's/.*"GET \/v2\/app\/blobs\/\(sha256:[0-9a-f]*\) HTTP[^"]*" 2.*/\1/p' "$folder/logs/access" | sort; }

# A registry at 127.0.0.1 is another one on each host, so each node would pull from it by itself. The loopback
# interface of this network namespace therefore gets an ordinary address.
ip link set lo up
ip address add 192.0.2.1/32 dev lo
registry=192.0.2.1:5000 password=correct-horse-battery
image=$registry/app:1

openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=registry \
    -addext subjectAltName=IP:192.0.2.1 -keyout "$folder/key.pem" -out "$folder/ca.crt" 2>"$folder/logs/openssl"
# The registry accepts only bcrypt.
perl -e 'print "ann:", crypt($ARGV[0], q($2y$04$abcdefghijklmnopqrstuu)), "\n"' "$password" >"$folder/htpasswd"
cat >"$folder/registry.yml" <<X
version: 0.1
storage:
  filesystem: {rootdirectory: "$folder/storage"}
auth:
  htpasswd: {realm: test, path: "$folder/htpasswd"}
http:
  addr: "$registry"
  tls: {certificate: "$folder/ca.crt", key: "$folder/key.pem"}
X
docker-registry serve "$folder/registry.yml" >"$folder/logs/access" 2>"$folder/logs/registry" &
server=$! started=$!
soon 60 grep -q "listening on $registry, tls" "$folder/logs/registry"
log_in "$password"
echo hello >"$folder/index.html"
tar -C "$folder" -cf "$folder/layer.tar" index.html
with_registry() { skopeo --insecure-policy "$1" --authfile "$DOCKER_CONFIG/config.json" "$2" "$folder" "$3" "$4"; }
try with_registry copy --dest-cert-dir "tarball:$guests/busybox.tar:$folder/layer.tar" "docker://$image"
blobs=$(with_registry inspect --cert-dir --raw "docker://$image" | jq -r '.config.digest, .layers[].digest' | sort)
[ "$(echo "$blobs" | wc -l)" = 3 ] || fail "the image does not have a configuration and two layers: $blobs"

printf '[registries]\nca-files = ["%s"]\n' "$folder/ca.crt" >"$folder/node.toml"
# An agent ends with its input, so it gets one that stays open.
mkfifo "$folder/input"
port=7440 token=""
for node in a b c; do
    mkdir "$folder/$node"
    "$agent" "$folder/$node/agent.sock" <>"$folder/input" &
    started="$started $!"
    # A new leader in the middle of the pull would download again, so the nodes are patient with a busy host.
    blixard-node --name $node --config "$folder/node.toml" --state "$folder/state/$node" --socket "$folder/$node/node.sock" \
        --agent "$folder/$node/agent.sock" --address "127.0.0.1:$port" --election-timeout 2000 --lease 30000 \
        --log-level debug --log-burst 0 ${token:+--join "$token"} >"$folder/logs/$node" 2>&1 &
    started="$started $!" port=$((port + 1))
    soon 30 on $node node show $node
    [ $node = c ] || token=$(on a -q cluster token create)
done

# A simulated agent boots nothing, so the header of a bzImage with all modules built in is enough.
perl -e '$_ = "\0" x 4096; substr($_, 0x202, 6) = "HdrS\x0f\x02"; substr($_, 0x236, 1) = "\1"; print' >"$folder/kernel"
mkdir "$folder/modules/6.1.0"
printf '%s.ko\n' virtio_pci vmw_vsock_virtio_transport virtio_blk erofs overlay ext4 virtio_net >"$folder/modules/6.1.0/modules.builtin"
try on a kernel import --kernel "$folder/kernel" --modules "$folder/modules/6.1.0"

log_in "wrong-$password"
fails_with "refuses the user name or password" "$image" true
log_in "$password"
fails_with "$registry has no image app:none" "$registry/app:none" true
is "" on a image ls -o name
is "" on a ps -a -o name
is "" downloads

# The registry pauses meanwhile, so that no pull ends before all have begun.
kill -s STOP "$server"
clients=""
for node in a b c; do
    step "\$ on $node run -d $image"
    on $node run -d --wait ready --name "vm-$node" --constraint "node=$node" "$image" sleep 1000 >"$folder/logs/run-$node" 2>&1 &
    clients="$clients $!"
done
sleep 2
kill -s CONT "$server"
for client in $clients; do try wait "$client"; done
try on a ps -o wide
is "$blobs" downloads
for node in a b c; do is "$image" on $node image ls -o name; done

step "the password is in no state folder and no log"
code=0
grep -rlF -D skip -e "$password" -e "$(encoded "$password")" -e "$(encoded "wrong-$password")" "$folder/state" "$folder/logs" || code=$?
[ "$code" = 1 ] || fail "grep has found the password, or could not search: exit code $code"
step "registry: three nodes have downloaded each blob once"
