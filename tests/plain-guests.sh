# shellcheck shell=sh disable=SC2154 # the caller sets `work` and `programs`
# Functions that run small Linux guests against a file daemon, without an agent. To be sourced by root. `work`
# must name an empty folder, and `programs` the one with blixard-fs, blixard-init and blixard-rig.
#
# Processors are emulated. With VMM=kvm they are not, and the guests of blixard-fs run in blixard-vmm.

# The ordinary user whose folders the daemon `user` serves.
user=4321
started=

# build_guest PROGRAM...: the guests get busybox and these programs of this machine.
build_guest() {
    # Its kernel needs no module for virtio-fs.
    image=$("$programs/blixard-rig" --suite trixie unpack) tree=$work/tree
    kernel=$(echo "$image"/boot/vmlinuz-*cloud*)
    for name in bin dev etc mnt proc sys tmp usr/bin; do mkdir -p "$tree/$name"; done
    cp "$image/usr/bin/busybox" "$tree/bin/"
    cp "$programs/blixard-init" "$tree/usr/bin/blixard-share-link"
    for program; do
        cp "$program" "$tree/usr/bin/"
        for library in $(ldd "$program" 2>/dev/null | grep -o '/[^ ]*'); do
            install -D "$library" "$tree/$library"
        done
    done
    printf '%s:x:%s:%s::/:/bin/sh\n' root 0 0 nobody 65534 65534 tests 1000 1000 >"$tree/etc/passwd"
    printf '%s:x:%s:\n' root 0 nobody 65534 tests 1000 >"$tree/etc/group"
    cat >"$tree/init" <<'X'
#!/bin/busybox sh
/bin/busybox --install -s /bin
export PATH=/usr/bin:/bin
mount -t devtmpfs dev /dev && mount -t proc proc /proc && mount -t sysfs sys /sys && chmod 1777 /tmp
stty -echo -onlcr
mount -t virtiofs share /mnt && cd /mnt || reboot -f
[ "$daemon" = stock ] || blixard-share-link /mnt &
printf '\nDONE 0\n'
while read -r command; do
    (eval "$command") </dev/null
    printf '\nDONE %s\n' $?
done
X
    chmod 755 "$tree/init" "$tree"
    (cd "$tree" && find . | "$tree/bin/busybox" cpio -o -H newc 2>/dev/null) >"$work/initramfs"
}

# start_guest NAME DAEMON FOLDER: the guest has the folder as /mnt. DAEMON is `stock` for virtiofsd, `root` for
# blixard-fs as for a volume, or `user` for blixard-fs as for the folder of $user.
start_guest() {
    socket=$work/$1.socket words="console=ttyS0 quiet loglevel=1 reboot=a panic=-1 daemon=$2"
    stock=/usr/libexec/virtiofsd
    [ -x $stock ] || stock=/var/cache/blixard-tests/virtiofsd/virtiofsd
    case $2 in
    stock)
        $stock --socket-path "$socket" --shared-dir "$3" --cache=auto --killpriv-v2 --log-level=error \
            --xattrmap=:ok:all:user.:user.::unsupported:all::: --modcaps=-mknod:-setfcap &
        ;;
    root) "$programs/blixard-fs" --socket "$socket" --set-uid "$3" & ;;
    user) "$programs/blixard-fs" --socket "$socket" --user $user:$user "$3" & ;;
    esac
    started="$started $!"
    until [ -S "$socket" ]; do kill -0 $! && sleep 0.1 || return; done
    mkfifo "$work/$1.in" "$work/$1.out"
    vmm "$2" <>"$work/$1.in" 1<>"$work/$1.out" &
    started="$started $!"
    echo $! >"$work/$1.pid"
    await_guest "$1" >"$work/$1.boot" || { cat "$work/$1.boot" && return 1; }
}

vmm() {
    if [ "${VMM:-}" = kvm ] && [ "$1" != stock ]; then
        exec "$programs/blixard-vmm" run --memory 512 --thp --kernel "$kernel" --cmdline "$words" \
            --initramfs "$work/initramfs" --fs "share,$socket"
    fi
    [ "${VMM:-}" = kvm ] && processor="-accel kvm -cpu host" || processor="-accel tcg"
    # shellcheck disable=SC2086 # a list of words
    exec qemu-system-x86_64 -nodefaults -display none -serial stdio -no-reboot $processor -m 512 \
        -machine q35,smm=off,memory-backend=ram -object memory-backend-memfd,id=ram,size=512M,share=on \
        -kernel "$kernel" -initrd "$work/initramfs" -append "$words" -chardev "socket,id=fs,path=$socket" \
        -device vhost-user-fs-pci,chardev=fs,tag=share,queue-size=1024
}

# in_guest NAME LINE: runs a line of shell in /mnt, prints its output, and returns its exit code.
in_guest() {
    printf '%s\n' "$2" 1<>"$work/$1.in"
    await_guest "$1"
}

# The pipe ends with its VMM.
await_guest() {
    # shellcheck disable=SC2016 # the new shell expands these
    timeout "${GUEST_SECONDS:-1800}" sh -c 'exec <"$1"
        while IFS= read -r line; do
            case $line in "DONE "*) exit "${line#DONE }" ;; "") ;; *) printf "%s\n" "$line" ;; esac
        done
        exit 125' sh "$work/$1.out"
}

stop_guests() {
    # shellcheck disable=SC2086 # a list of words
    kill -KILL $started 2>/dev/null || :
    started=
}
