#!/bin/sh
# Images that people build with Debian's buildah, umoci and skopeo run here as in Docker.
#   images.sh build GUEST-IMAGES FOLDER   builds them from the guest images of the rig; needs root and
#                                         Debian's package sources
#   images.sh run FOLDER [IMAGE]...       runs them; needs a disposable host with a node that is ready
set -eu
here=$(cd "$(dirname "$0")" && pwd)
. "$here/commands.sh"

# serve FOLDER: starts the copy of Debian's registry in this folder, with its storage. Sets `address` and
# `server`.
serve() {
    cat >"$folder/registry.yml" <<X
version: 0.1
storage:
  filesystem: {rootdirectory: "$1/storage"}
  maintenance: {uploadpurging: {enabled: false}}
http: {addr: "127.0.0.1:0"}
X
    : >"$folder/registry.log"
    "$1/docker-registry" serve "$folder/registry.yml" >>"$folder/registry.log" 2>&1 &
    server=$!
    limit=$(($(date +%s) + 120))
    until address=$(grep -o 'listening on 127.0.0.1:[0-9]*' "$folder/registry.log"); do
        if ! kill -0 "$server" || [ "$(date +%s)" -ge "$limit" ]; then
            echo "the registry does not listen: $(cat "$folder/registry.log")" >&2
            exit 1
        fi
        sleep 1
    done
    address=${address##* }
}
stop_serving() {
    [ -z "$server" ] || { kill "$server" && wait "$server"; } 2>/dev/null || :
    server=""
}

build() {
    guests=$(realpath "$1") out=$(realpath -m "$2")
    [ ! -e "$out/complete" ] || [ -n "$(find "$here/images.sh" "$here/images" "$guests" -newer "$out/complete")" ] || return 0
    rm -rf "$out"
    mkdir -p "$out"
    trap 'stop_serving; umount "$folder/store/overlay"; rm -rf "$folder"' EXIT
    # A store of its own, so that these images do not appear among those of the user.
    store="[overlay@$folder/store+$folder/run]"
    own() { buildah --root "$folder/store" --runroot "$folder/run" --storage-driver overlay "$@"; }
    container=$(own from scratch)
    own add -q "$container" "$guests/debian.tar" / >/dev/null
    own commit -q "$container" debian >/dev/null
    for image in nginx postgres s6 systemd docker; do
        echo "building $image"
        own build -q --pull-never --isolation chroot --network host --format docker -t "$image" "$here/images/$image" >"$folder/log" 2>&1 ||
            { cat "$folder/log"; exit 1; }
    done
    for image in shop:1 shop:2 php:1 php:2; do
        name=${image%:*} version=${image#*:}
        own build -q --pull-never --isolation chroot --network host --format docker --build-arg "VERSION=$version" -t "$image" "$here/images/$name" >"$folder/log" 2>&1 ||
            { cat "$folder/log"; exit 1; }
        own push -q "$image" "docker-archive:$out/$name-$version.tar:$image"
    done
    # Each in another form.
    own push -q nginx "docker-archive:$out/nginx.tar:nginx:latest"
    own push -q --format oci postgres "oci:$out/postgres:latest"
    own push -q --format oci s6 "oci-archive:$out/s6.tar:latest"
    skopeo copy -q "containers-storage:${store}localhost/systemd" "docker-archive:$out/systemd.tar"
    skopeo copy -q "containers-storage:${store}localhost/docker" "docker-archive:$out/docker.tar"

    # Like Debian's cloud images: a partition with the system and its own kernel. tiny-initramfs only
    # satisfies a dependency of the kernel. systemd-networkd configures a nic only after udev has announced
    # it.
    # shellcheck disable=SC2016 # the hook expands it
    mmdebstrap -q --variant=minbase --dpkgopt=path-exclude=/usr/share/doc/* \
        --include=systemd-sysv,udev,dbus,sudo,iproute2,netplan.io,cloud-init,openssh-server,tiny-initramfs,linux-image-cloud-amd64 \
        --customize-hook='systemctl --root "$1" enable systemd-networkd' \
        "$(. /etc/os-release && echo "$VERSION_CODENAME")" "$folder/root"
    mkdir -p "$folder/root/boot/grub"
    cat >"$folder/root/boot/grub/grub.cfg" <<X
menuentry 'Debian GNU/Linux' {
    linux /boot/$(cd "$folder/root/boot" && echo vmlinuz-*) root=/dev/sda1 ro transparent_hugepage=never
}
X
    truncate -s 2G "$folder/cloud.raw"
    echo 'label: gpt
        first-lba: 2048
        type=4F68BCE3-E8CD-4DB1-96E7-FBCAF984B709' | sfdisk -q "$folder/cloud.raw"
    mke2fs -q -t ext4 -E offset=1048576 -d "$folder/root" "$folder/cloud.raw" 2000M
    rm -rf "$folder/root"
    # Not compressed, because an emulated host would take long to unpack it.
    qemu-img convert -f raw -O qcow2 "$folder/cloud.raw" "$out/cloud.qcow2"
    rm "$folder/cloud.raw"

    umoci init --layout "$folder/web"
    umoci new --image "$folder/web:latest"
    umoci unpack --image "$folder/web:latest" "$folder/bundle"
    tar -C "$folder/bundle/rootfs" -xf "$guests/busybox.tar"
    echo "not root" >"$folder/bundle/rootfs/index.html"
    umoci repack --image "$folder/web:latest" "$folder/bundle"
    umoci config --image "$folder/web:latest" --config.user 1000:1000 --config.exposedports 80/tcp \
        --config.cmd httpd --config.cmd -f --config.cmd -p --config.cmd 80 --config.cmd -h --config.cmd /
    skopeo copy -q "oci:$folder/web:latest" "oci-archive:$out/web.tar:latest"

    # The host has no registry. This program needs only the C library.
    mkdir "$out/registry"
    cp "$(command -v docker-registry)" "$out/registry/"
    serve "$out/registry"
    skopeo copy -q --dest-tls-verify=false "oci:$folder/web:latest" "docker://$address/web:latest"
    stop_serving
    : >"$out/complete"
}

# ended VM: how its program ended.
ended() { blixard inspect "$1" | jq -c '.[0].workload'; }
# counts N TEXT VM: whether this many lines of its log have the text.
counts() {
    blixard logs "$3" >"$folder/log" || return
    count=$(grep -cF -- "$2" "$folder/log") || :
    [ "$count" = "$1" ] || { echo "$count lines have \"$2\""; return 1; }
}
# The waits below are long enough for a host that emulates its processors.

registry() {
    serve "$images/registry"
    is "not root" blixard run --rm "$address/web" cat /index.html
    # The cluster has the image now, with its configuration.
    stop_serving
    is 1000 blixard run --rm "$address/web" id -u
}

web() {
    try blixard run -d --wait ready --name web -P -p 9000-9001:8000-8001 web
    # The image exposes port 80.
    published=$(blixard port web 80 | sed -n 's/^0\.0\.0\.0://p')
    [ -n "$published" ] || fail "-P has not published port 80"
    soon 120 has "not root" page "http://127.0.0.1:$published/"
    is 1000 blixard exec web id -u
    is piped blixard exec web sh -c 'echo piped | cat /dev/fd/3 3<&0 </dev/null'
    # Only the last port of the range has a server. It ends with the VM.
    blixard exec web httpd -f -p 8001 -h / &
    client=$!
    soon 120 has "not root" page http://127.0.0.1:9001/
    refused page http://127.0.0.1:9000/
    try blixard rm -f web
    wait "$client" || :
}

# The host's kernel with only the modules that a guest needs to start, except EROFS.
ext4() {
    release=$(guest_kernel)
    mkdir "$folder/modules"
    needed='virtio_(pci|blk|net)|vmw_vsock_virtio_transport|crc32c.(generic|intel)|overlay|ext4'
    # Each line of modules.dep has a module and all that it depends on.
    for file in modules.builtin $(grep -E "^[^:]*/($needed)\.ko" "/lib/modules/$release/modules.dep" | tr -d :); do
        cp "/lib/modules/$release/$file" "$folder/modules/"
    done
    try blixard kernel import --kernel "/boot/vmlinuz-$release" --modules "$folder/modules" --name no-erofs
    try blixard run -d --wait ready --name ext4 --cold --kernel no-erofs ext4
    is "not root" blixard exec ext4 cat /index.html
    try blixard exec ext4 sh -c '! grep -w erofs /proc/filesystems'
    # /proc/mounts shows only the overlay, but ext4 lists the disks that it has mounted. The image is the disk
    # with the serial number "root".
    # shellcheck disable=SC2016 # the guest expands it
    is ro blixard exec ext4 sh -c 'cd /sys/block && disk=$(grep -lx root */serial) && head -n 1 "/proc/fs/ext4/${disk%/*}/options"'
    try blixard rm -f ext4
    try blixard kernel rm no-erofs
}

nginx() {
    try blixard run -d --wait ready --name nginx -p 8080:80 nginx
    soon 300 has nginx blixard ps --filter health=healthy
    soon 60 has "Welcome to nginx" page http://127.0.0.1:8080/
    # The image's SIGQUIT lets clients have their pages. SIGTERM would not.
    page http://127.0.0.1:8080/slow >"$folder/slow" &
    client=$!
    soon 60 test -s "$folder/slow"
    try blixard stop -t 300 nginx
    try wait "$client"
    is '{"code":0}' ended nginx
    is 500000 stat -c %s "$folder/slow"
    soon 60 has '"GET /slow HTTP/1.1" 200 500000' blixard logs nginx
    try blixard rm nginx
}

postgres() {
    try blixard run -d --wait ready --name db -m 512M -p 5432:5432 postgres
    sql() { blixard exec db psql -h 127.0.0.1 -Atc "$1"; }
    soon 900 blixard exec db pg_isready -h 127.0.0.1 -t 30
    try sql 'CREATE TABLE kept AS SELECT 42 AS n'
    sql 'SELECT pg_sleep(1000)' >"$folder/client" 2>&1 &
    client=$!
    soon 120 has waits sql "SELECT 'waits' FROM pg_stat_activity WHERE query LIKE 'SELECT pg_sleep%'"
    # The image's SIGINT ends connections. With SIGTERM the server would wait for its clients.
    try blixard stop -t 300 db
    ! wait "$client" || fail "the client's query was not interrupted"
    is '{"code":0}' ended db
    soon 60 has "database system is shut down" blixard logs db
    try blixard start db
    soon 600 blixard exec db pg_isready -h 127.0.0.1 -t 30
    is 42 sql 'SELECT n FROM kept'
    try counts 0 "not properly shut down" db
    try blixard rm -f -v db
}

s6() {
    try blixard run -d --wait ready --name s6 -p 8081:80 s6
    soon 120 has "supervised by 1000" page http://127.0.0.1:8081/
    # Ping without root needs an ICMP datagram socket. The ping of busybox knows only raw sockets, so Perl
    # sends the echo request (type 8) and prints the type of the reply.
    # shellcheck disable=SC2016 # variables of Perl
    is "user 1000 got type 0" blixard exec s6 perl -MSocket -e '
        alarm 60;
        socket(my $icmp, PF_INET, SOCK_DGRAM, 1) or die "cannot open an ICMP socket: $!";
        send($icmp, pack("C x7", 8), 0, pack_sockaddr_in(0, INADDR_LOOPBACK)) or die "cannot send: $!";
        sysread($icmp, my $reply, 64) or die "cannot receive: $!";
        print "user $> got type ", ord $reply'
    try blixard exec s6 s6-svc -k /run/services/web
    soon 120 counts 2 "web starts" s6
    soon 120 has "supervised by 1000" page http://127.0.0.1:8081/
    try blixard stop -t 300 s6
    is '{"code":0}' ended s6
    try blixard rm s6
}

systemd() {
    # Whether all units have started. If not, shows those that failed, and those that are not ready yet.
    # shellcheck disable=SC2317 # `soon` calls it
    runs() { blixard exec box sh -c 'systemctl is-system-running || { systemctl --failed; systemctl list-jobs; false; }'; }
    try blixard run -d --wait ready --name box -m 512M -p 8082:80 systemd
    soon 900 runs
    soon 60 has managed page http://127.0.0.1:8082/
    try blixard exec box systemctl restart web
    soon 60 has managed page http://127.0.0.1:8082/
    soon 60 has "A web server" blixard exec box journalctl -u web
    try python3 "$here/images/login.py" box root secret
    try blixard stop -t 300 box
    is '{"code":0}' ended box
    try blixard rm box
}

# loads MODULE COMMAND...: the command works in the VM builder, which has the module afterwards.
loads() {
    module=$1
    shift
    try blixard exec builder "$@"
    # /proc/modules would lack a driver that is built into the kernel, as fuse is in Debian 13.
    try blixard exec builder test -d "/sys/module/$module"
}

docker() {
    # With one processor: containers make the VM's kernel patch its code, and in the rig two processors can
    # hang then ("Faults of QEMU under TCG" in tests/rig/README.md).
    try blixard run -d --wait ready --name builder -m 1G --disk 4G -p 8083:80 docker
    soon 900 blixard exec builder docker version
    # Not "vfs", which copies all files for each container.
    is overlay2 blixard exec builder docker info --format '{{.Driver}}'
    try blixard exec builder sh -c 'tar -C / -c bin/busybox | docker import - small'
    is hello blixard exec builder docker run --rm small busybox echo hello
    try blixard exec builder docker run -d --name inner -p 80:80 small busybox sh -c 'echo nested >/index.html; exec busybox httpd -f -h /'
    soon 120 has nested page http://127.0.0.1:8083/
    # The image has no modprobe, so init loads these modules.
    loads fuse sh -c ': </dev/fuse'
    loads loop sh -c ': </dev/loop-control'
    loads wireguard busybox ip link add wg0 type wireguard
    loads xt_length iptables -A OUTPUT -m length --length 1 -j ACCEPT
    # The source names no server, so the mount fails at once, but after the kernel has asked for the module.
    refused blixard exec builder busybox mount -t nfs none /mnt
    try blixard exec builder grep -w nfs /proc/filesystems
    is "UTC +0000" blixard exec builder date '+%Z %z'
    is "JST +0900" blixard exec -e TZ=JST-9 builder date '+%Z %z'
    try blixard stop -t 300 builder
    try blixard rm builder
}

cloud() {
    printf '#cloud-config\nruncmd: [touch /done]\n' >"$folder/user-data"
    ssh-keygen -q -t ed25519 -N "" -f "$folder/key"
    # Only the kernel of the disk is left.
    try blixard kernel rm default
    try blixard run -d --wait ready --name cloud -m 512M -p 2222:22 --cloud-user ann \
        --ssh-key "$folder/key.pub" --user-data "$folder/user-data" cloud
    is cloud blixard kernel ls -o name
    soon 1500 blixard exec cloud test -e /done
    is cloud blixard exec cloud hostname
    # The kernel has the parameters of the disk's grub.cfg, except those for its partitions.
    try has transparent_hugepage=never blixard exec cloud cat /proc/cmdline
    try blixard exec cloud sh -c '! grep root= /proc/cmdline'
    try blixard exec cloud grep -qF "$(cut -d ' ' -f 2 "$folder/key.pub")" /home/ann/.ssh/authorized_keys
    # The default user has the new name, and keeps the sudo rule.
    try blixard exec cloud sh -c '! id debian'
    try blixard exec -u ann cloud sudo -n true
    # Init leaves the addresses to cloud-init, so only a connection shows that the VM has them.
    try blixard exec cloud ip address
    soon 300 timeout 120 ssh -n -F /dev/null -i "$folder/key" -o BatchMode=yes -o StrictHostKeyChecking=no \
        -o UserKnownHostsFile=/dev/null -o KexAlgorithms=curve25519-sha256 -p 2222 ann@127.0.0.1 true
    try blixard stop -t 300 cloud
    try blixard rm cloud
}

run() {
    images=$1
    shift
    [ $# -gt 0 ] || set -- registry web ext4 nginx postgres s6 systemd docker cloud
    blixard kernel inspect default >/dev/null 2>&1 || import_kernel
    for image; do
        printf '\n== %s\n' "$image"
        archive=$images/$image
        [ -e "$archive" ] || archive=$archive.tar
        [ "$image" != ext4 ] || archive=$images/web.tar
        if [ "$image" = cloud ]; then
            try blixard image import --common --with-kernel "$images/cloud.qcow2" --name cloud
        elif [ "$image" != registry ]; then
            try blixard image import "$archive" --name "$image"
        fi
        "$image"
    done
    step "images: all of these run as in Docker: $*"
}

what=$1
shift
folder=$(mktemp -d "${TMPDIR:-/var/tmp}/images.XXXXXX")
server=""
trap 'stop_serving; rm -rf "$folder"' EXIT
"$what" "$@"
