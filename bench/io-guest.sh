#!/bin/sh
# Creates the guest of `blixard-bench io` from this host's busybox, fio and iperf3 and from the modules of a
# kernel: a small initramfs and a root. The kernel's command line selects what the guest does: `bench` is
# turns, `seconds` the time of a turn, `host` the address of an iperf3 server, and `number` the last part of the
# guest's address.
#   io-guest.sh FOLDER RELEASE-OF-THE-KERNEL
set -eu
folder=$1 release=$2
tree=$(mktemp -d)
trap 'rm -rf "$tree"' EXIT
mkdir -p "$folder" "$tree/root/bin" "$tree/root/dev" "$tree/root/proc" "$tree/root/sys" "$tree/root/usr/bin" "$tree/root/tmp"
mkdir -p "$tree/first/bin" "$tree/first/dev" "$tree/first/proc" "$tree/first/sys" "$tree/first/root" "$tree/first/modules"
for program in fio iperf3; do
    cp "/usr/bin/$program" "$tree/root/usr/bin/"
    for library in $(ldd "/usr/bin/$program" | grep -o '/[^ ]*'); do
        mkdir -p "$tree/root/${library%/*}"
        cp -L "$library" "$tree/root/$library"
    done
done
for root in root first; do
    cp /bin/busybox "$tree/$root/bin/"
    for name in $(busybox --list); do [ "$name" = busybox ] || ln -s busybox "$tree/$root/bin/$name"; done
done

cat >"$tree/root/bench" <<'X'
#!/bin/sh
# Measures the disk or the network card.
file=/dev/vdb
job() {
    exec fio --name=job --filename="$file" --ioengine=libaio --direct=1 --time_based --runtime=1d --randrepeat=1 \
        --minimal "$@"
}
# Runs the job of each line of input for a while, and prints `RESULT NUMBER`. The guest is idle in between.
turns() {
    ip link set lo up
    [ ! -e /sys/class/net/eth0 ] || { ip address add "${host%.*}.$number/24" dev eth0 && ip link set eth0 up; }
    echo READY
    while IFS=- read -r way size depth; do
        case $way in
        send) result=$(tcp) ;;
        receive) result=$(tcp -R) ;;
        # busybox: round-trip min/avg/max = 0.1/0.2/0.3 ms
        ping) result=$(ping -A -q -w "$seconds" "$host" | awk -F'[ /]' '/min.avg.max/ { print $8 * 1000 }') ;;
        *) disk ;;
        esac
        echo "RESULT $result"
    done
}
tcp() {
    iperf3 -c "$host" -t "$seconds" -O 1 -l "$size" -f k "$@" | awk '/receiver/ { print $7 / 1000 }'
}
# fio takes long to start, so it stays from one turn to the next.
disk() {
    if [ "$running" != "$way-$size-$depth" ]; then
        [ -z "$running" ] || { kill -KILL "$fio"; wait "$fio"; }
        running=$way-$size-$depth
        count && before=$requests
        job --thread --rw="$way" --bs="$size" --iodepth="$depth" &
        fio=$!
        while count && [ "$requests" = "$before" ] && kill -0 "$fio"; do read -r -t 1 _; done
    fi
    kill -CONT "$fio" || { result="fio has ended"; return; }
    read -r -t 0.1 _
    count && before=$requests begin=$now
    read -r -t "$seconds" _
    count && result=$(((requests - before) * 100 / (now - begin)))
    kill -STOP "$fio"
}
# Sets `requests` from the sectors that were transferred, because the kernel merges requests of fio. Sets `now`
# in hundredths of a second.
count() {
    read -r _ _ sectors_read _ _ _ sectors_written _ </sys/block/vdb/stat
    read -r now _ </proc/uptime
    requests=$(((sectors_read + sectors_written) / 2 / ${size%k})) now=${now%.*}${now#*.}
}
$bench
X
cat >"$tree/first/init" <<'X'
#!/bin/sh
mount -t devtmpfs dev /dev
mount -t proc proc /proc
mount -t sysfs sys /sys
for module in /modules/*; do insmod "$module"; done
until [ -b /dev/vda ]; do sleep 0.1; done
mount -t erofs -o ro /dev/vda /root
for name in dev proc sys; do mount --bind /$name /root/$name; done
mount -t tmpfs tmp /root/tmp
# fio aligns its buffers to the processor's cache, and fails if an emulated processor reports nonsense about
# it. So hide it.
cache=/root/sys/devices/system/cpu/cpu0/cache
[ ! -d $cache ] || mount -t tmpfs none $cache
chroot /root /bin/sh /bench
reboot -f
X
chmod +x "$tree/first/init"
number=100 # three digits: the order of names is the order of loading
for module in $(modprobe -aS "$release" --show-depends virtio_pci virtio_mmio virtio_blk virtio_net erofs crc32c_intel |
    awk '$1 == "insmod" && !seen[$2]++ { print $2 }'); do
    cp "$module" "$tree/first/modules/$number-${module##*/}"
    number=$((number + 1))
done
(cd "$tree/first" && find . | busybox cpio -o -H newc 2>/dev/null) >"$folder/io-initramfs"
mkfs.erofs --quiet "$folder/io-root.new" "$tree/root"
mv "$folder/io-root.new" "$folder/io-root"
