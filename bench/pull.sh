#!/bin/sh
# Pulls an image of 1 GiB from a registry on this machine, in turns with `docker pull`. Registry, Docker and
# Blixard run in namespaces, and each pull begins with an empty state. It needs root and /dev/kvm.
# RUNS=N sets the number of samples. REGISTRY=FOLDER keeps the image for the next time.
#   pull.sh FOLDER-OF-PROGRAMS
set -eu
programs=$(cd "$1" && pwd) runs=${RUNS:-5} image=127.0.0.1:5000/bench:1
case ${2:-} in
--inside) folder=$3 ;;
--node)
    # This imports a guest that ends at once. The agent gets its copy of an image only when a VM needs it.
    "$programs/blixard-bench" --out "$3/start" start --runs 0 --rounds 0 --network none >/dev/null
    status=/proc/$(pgrep -x blixard-node)/status
    before=$(awk '/^VmRSS/ { print $2 }' "$status")
    sync
    /usr/bin/time -f %e -o "$3/seconds" blixard -q run -d --wait ready --cold --kernel bench-small \
        --network none "$image" >/dev/null
    awk -v before="$before" '/^VmHWM/ { print ($2 - before) / 1024 }' "$status" >"$3/memory"
    exit
    ;;
*)
    folder=$(mktemp -d)
    # The daemons have their own users.
    chmod 755 "$folder"
    trap 'rm -rf "$folder"' EXIT
    trap 'exit 130' INT TERM
    unshare --net --mount --pid --fork --mount-proc --kill-child sh "$0" "$programs" --inside "$folder"
    exit
    ;;
esac
script=$(realpath "$0")
. "$(dirname "$0")/samples.sh"
registry=$(realpath -m "${REGISTRY:-$folder/registry}")
cd "$folder"
export PATH="$programs:$PATH" DOCKER_HOST="unix://$folder/docker.sock" DOCKER_CONFIG="$folder/client"
row="pull until a VM starts; peer: docker pull, s"

# answers LOG COMMAND...: waits until the command succeeds.
answers() {
    log=$1
    shift
    for _ in $(seq 300); do
        ! "$@" >/dev/null 2>&1 || return 0
        sleep 0.2
    done
    tail "$log" >&2
    return 1
}

# Four layers with 256 files of 1 MiB, in the form of `docker save`. gzip saves half, as it does of programs.
push_image() {
    python3 - <<'END'
import hashlib, io, json, os, tarfile
def add(archive, name, content):
    entry = tarfile.TarInfo(name)
    entry.size = len(content)
    archive.addfile(entry, io.BytesIO(content))
def file():
    content = bytearray(os.urandom(1 << 20))
    for at in range(8):
        content[16 + at::32] = content[8 + at::32].translate(b"abcd" * 64)
        content[24 + at::32] = b" " * (1 << 15)
    return content
names, digests = [f"{layer}.tar" for layer in range(4)], []
with tarfile.open("image.tar", "w") as image:
    for name in names:
        layer = io.BytesIO()
        with tarfile.open(fileobj=layer, mode="w") as files:
            for number in range(256):
                add(files, f"layer-{name[0]}/{number}", file())
        digests.append("sha256:" + hashlib.sha256(layer.getbuffer()).hexdigest())
        add(image, name, layer.getvalue())
    config = {"os": "linux", "architecture": "amd64", "config": {"Cmd": ["/bin/sh"]},
              "rootfs": {"type": "layers", "diff_ids": digests}}
    add(image, "config.json", json.dumps(config).encode())
    add(image, "manifest.json", json.dumps([{"Config": "config.json", "Layers": names}]).encode())
END
    skopeo copy -q --insecure-policy --dest-tls-verify=false docker-archive:image.tar "docker://$image"
    rm image.tar
}

ours() {
    blixard dev --no-kernel --state "$folder/state" --run /run/bench -- sh "$script" "$programs" --node "$folder" \
        >blixard.log 2>&1 || { tail blixard.log >&2; return 1; }
    add "$row" 0.5 0 "$(cat seconds)"
    add "more memory of the node, MiB" 100 0 "$(cat memory)"
    rm -rf state
}

peer() {
    dockerd --config-file daemon.json --data-root "$folder/docker" --host "$DOCKER_HOST" --bridge none \
        --iptables=false --userland-proxy=false >docker.log 2>&1 &
    daemon=$!
    answers docker.log docker info
    sync
    /usr/bin/time -f %e -o seconds docker pull -q "$image" >/dev/null
    add "$row" 0.5 1 "$(cat seconds)"
    docker info -f 'Docker {{.ServerVersion}} with {{.Driver}}' >version
    kill "$daemon"
    wait "$daemon"
    rm -rf docker
}

ip link set lo up
# Docker would otherwise find the containerd of this machine.
mount -t tmpfs none /run
echo '{}' >daemon.json
printf '{"version": "0.1", "storage": {"filesystem": {"rootdirectory": "%s"}}, "http": {"addr": "%s"}}' \
    "$registry" "${image%/*}" >registry.yml
docker-registry serve registry.yml >registry.log 2>&1 &
answers registry.log curl -sf --noproxy '*' "http://${image%/*}/v2/"
[ -d "$registry/docker/registry/v2/repositories/bench/_manifests" ] || push_image
for _ in $(seq "$runs"); do
    peer
    ours
done
cat version
show
