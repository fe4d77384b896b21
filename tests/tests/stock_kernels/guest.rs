//! The guest: a root with busybox, fio and iperf3, its disks, its workload, and the check that it lost no
//! data.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use sha2::{Digest, Sha256};

use crate::host::{HOST, PORTS, content, run, sh};
use crate::kernel::Installed;
use crate::vm::Vm;

/// Memory of the guest in MiB.
pub const MEMORY_MIB: u32 = 384;
/// Bytes of each content whose checksum is known.
const KNOWN: usize = 8 << 20;
/// Copies of the known content: in memory, on the volume, in persistent memory.
const COPIES: &str = "/dev/shm/known /root/known /mnt/pmem/known";
/// Messages of the guest's kernel that report a problem.
const TROUBLE: &str =
    "I/O error|BUG:|WARNING:|EXT4-fs error|EXT4-fs warning|Oops|hung_task|virtio.*(fail|error|bad)";

/// The load in the guest between commands. It writes data, reads it back and compares it until it is told to
/// stop. Each round has other data: data that a device or a copy of memory has lost is found by its checksum,
/// stale data by its seed.
const LOAD: &str = r#"#!/bin/sh
for disk in /sys/block/vd*; do [ "$(cat $disk/serial)" != disk2 ] || raw=/dev/${disk##*/}; done
round=0
while [ ! -e /dev/shm/stop ]; do
    fio --thread --verify=crc32c --verify_fatal=1 --verify_backlog=64 --verify_state_save=0 --randseed=$((7919 + round)) \
        --name=small --filename=$raw --offset=0 --size=2m --rw=randwrite --bs=4k --ioengine=libaio --iodepth=16 --direct=1 \
        --name=large --filename=$raw --offset=16m --size=8m --rw=randwrite --bs=128k --ioengine=libaio --iodepth=4 --direct=1 \
        --name=memory --filename=/dev/shm/busy --size=3m --rw=randwrite --bs=4k --ioengine=psync \
        --name=pmem --filename=/mnt/pmem/busy --size=1m --rw=randwrite --bs=4k --ioengine=psync --fsync=16 \
        >/dev/shm/fio.log 2>&1 || { echo failed >/dev/shm/load; exit 1; }
    round=$((round + 1))
    echo $round >/dev/shm/rounds
done
echo good >/dev/shm/load
"#;

/// The known content in the image.
static IMAGE: LazyLock<Vec<u8>> = LazyLock::new(|| content(1, KNOWN));
/// The known content that the test writes to the guest.
pub static WRITTEN: LazyLock<Vec<u8>> = LazyLock::new(|| content(2, KNOWN));
/// The checksums of both.
static SUMS: LazyLock<[String; 2]> = LazyLock::new(|| [&IMAGE, &WRITTEN].map(|content| sha256(content)));

/// The folder of Debian's libraries.
const LIBRARIES: &str = "/lib/x86_64-linux-gnu";
/// Libraries of fio's engines that the load does not use. They bring fifty more libraries; without them the
/// dynamic loader needs a tenth of the cycles for each start of fio (0.6 million, not 7). A small library
/// replaces all of them.
const UNUSED: &str = "libgfapi|libnbd|libibverbs|librdmacm|librados|librbd|libpmemblk|libpmem";

/// Changes fio so that a function is resolved when it is first called, because those of unused engines do not
/// exist. Without `DF_BIND_NOW` and `DF_1_NOW` in its dynamic section, functions are bound lazily, and
/// without `PT_GNU_RELRO` their addresses can be written then (System V ABI and its GNU extensions).
fn starts_fast(mut fio: Vec<u8>) -> Vec<u8> {
    const FLAGS: [u64; 2] = [0x1e, 8];
    const FLAGS_1: [u64; 2] = [0x6fff_fffb, 0x0800_0001];
    const RELRO: u32 = 0x6474_e552;
    for (from, to) in [(FLAGS, [FLAGS[0], 0]), (FLAGS_1, [FLAGS_1[0], 0x0800_0000])] {
        let [from, to] = [from, to].map(|pair| pair.map(u64::to_le_bytes).concat());
        let at = (0..fio.len() - 16).step_by(8).find(|at| fio[*at..at + 16] == from);
        let at = at.unwrap_or_else(|| panic!("the host's fio is not linked with immediate binding"));
        fio[at..at + 16].copy_from_slice(&to);
    }
    // Program headers follow the file's header of 64 bytes, 56 bytes each.
    let headers = usize::from(u16::from_le_bytes([fio[56], fio[57]]));
    for at in (0..headers).map(|header| 64 + 56 * header) {
        if fio[at..at + 4] == RELRO.to_le_bytes() {
            fio[at..at + 4].fill(0);
        }
    }
    fio
}

/// Builds the root of the guest: busybox, the host's fio, iperf3 and sha256sum with their libraries, and
/// known content. The size of the image is a multiple of 2 MiB, so that it can be persistent memory too.
pub fn root(kernel: &Installed, folder: &Path) -> PathBuf {
    let tree = folder.join("tree");
    let at = tree.display();
    sh(&format!("mkdir -p {at}/drivers {at}{LIBRARIES}; tar -xf /opt/images/busybox.tar -C {at}"));
    fs::write(tree.join("usr/bin/fio"), starts_fast(fs::read("/usr/bin/fio").unwrap())).unwrap();
    sh(&format!(
        "cp --remove-destination /usr/bin/iperf3 /usr/bin/sha256sum {at}/usr/bin/; chmod 755 {at}/usr/bin/fio
        cp -L {LIBRARIES}/libcom_err.so.2 {at}{LIBRARIES}/
        for library in $(ldd /usr/bin/fio | grep -oE '({UNUSED})[.]so[.0-9]*' | sort -u); do
            ln -s libcom_err.so.2 {at}{LIBRARIES}/$library
        done
        # iperf3 cancels its threads, and glibc loads libgcc only then.
        for library in /lib/x86_64-linux-gnu/libgcc_s.so.1 \
            $(LD_LIBRARY_PATH={at}{LIBRARIES} ldd {at}/usr/bin/fio {at}/usr/bin/iperf3 2>/dev/null |
            grep -oE '[[:space:]]/[^ ]+' | sort -u); do
            case $library in
            {at}/*) ;;
            *) mkdir -p {at}/${{library%/*}}; cp -L $library {at}/$library ;;
            esac
        done"
    ));
    for (name, bytes) in kernel.pmem_modules() {
        fs::write(tree.join("drivers").join(name), bytes).unwrap();
    }
    fs::write(tree.join("known"), &*IMAGE).unwrap();
    fs::write(tree.join("load"), LOAD).unwrap();
    let image = folder.join("root.erofs");
    run("mkfs.erofs", &["--quiet", image.to_str().unwrap(), tree.to_str().unwrap()]);
    let file = File::options().write(true).open(&image).unwrap();
    file.set_len(file.metadata().unwrap().len().next_multiple_of(2 << 20)).unwrap();
    sh(&format!("rm -r {at}"));
    image
}

/// The files to which a VM writes: volume, disk without a file system, persistent memory.
pub struct Disks(pub [PathBuf; 3]);

impl Disks {
    fn named(folder: &Path, name: &str) -> Self {
        Self(["volume", "raw", "pmem"].map(|what| folder.join(format!("{name}.{what}"))))
    }

    /// Creates empty disks.
    pub fn new(folder: &Path, name: &str) -> Self {
        let disks = Self::named(folder, name);
        let [volume, raw, pmem] = disks.0.each_ref().map(|path| path.display());
        sh(&format!(
            "truncate -s 256M {volume}; mkfs.ext4 -q {volume}; truncate -s 64M {raw}
            truncate -s 32M {pmem}; mkfs.ext4 -q -b 4096 {pmem}"
        ));
        disks
    }

    /// Copies the disks. The VM must be paused.
    pub fn copy(&self, folder: &Path, name: &str) -> Self {
        let copies = Self::named(folder, name);
        for (from, to) in self.0.iter().zip(&copies.0) {
            run("cp", &["--sparse=always", from.to_str().unwrap(), to.to_str().unwrap()]);
        }
        copies
    }
}

/// VMs whose network is served by the VMM. For the others the kernel serves it (vhost-net).
const SERVED_BY_US: [&str; 2] = ["right", "restored-ahead"];

/// Command-line arguments for all devices, and for the configuration of init in the guest `name`.
pub fn devices(folder: &Path, name: &str, root: &Path, disks: &Disks) -> Vec<String> {
    let config = folder.join(format!("{name}.json"));
    let text = format!(
        r#"{{"hostname": "{name}", "root": {{"image_disk": "disk0", "image_fs": "erofs", "volume_disk": "disk1"}},
        "nics": [{{"mac": "52:54:00:00:00:00", "addresses": [["10.9.0.2", 24]], "gateways": ["{HOST}"], "mtu": 1500}}],
        "workload": {{"args": ["sleep", "1000000"]}}}}"#
    );
    fs::write(&config, text).unwrap();
    let [volume, raw, pmem] = disks.0.each_ref().map(|path| path.to_str().unwrap());
    let root = format!("{},ro", root.display());
    let words = ["--disk", &root, "--disk", volume, "--disk", raw, "--pmem", &root, "--pmem", pmem];
    let tap = if SERVED_BY_US.contains(&name) { "tap0" } else { "tap0,vhost" };
    let rest = ["--tap", tap, "--rng", "--balloon", "0,oom,reporting,statistics=1", "--no-stdin"];
    let guest = ["--guest", config.to_str().unwrap()];
    words.iter().chain(&rest).chain(&guest).map(|word| (*word).to_owned()).collect()
}

/// Problems that the guest's kernel has reported since the last call.
fn trouble(vm: &Vm) -> String {
    vm.exec(&format!("dmesg -c | grep -E '{TROUBLE}' || true"))
}

/// Mounts persistent memory, writes the known content everywhere and starts a load on all devices. The rate
/// of the network leaves emulated processors time for the other devices. iperf3 checks this rate 20 times a
/// second. By default it checks a thousand times, which took such a processor more time than the data itself.
pub fn set_up(vm: &Vm) {
    // Only print the problems of the boot: kernels complain about emulated processors.
    print!("{}", trouble(vm));
    vm.exec(
        "for driver in /drivers/*; do insmod $driver 2>/dev/null || true; done
        until [ -e /dev/pmem0 ] && [ -e /dev/pmem1 ]; do sleep 0.1; done
        mkdir -p /mnt/root /mnt/pmem
        mount -t erofs -o ro,dax /dev/pmem0 /mnt/root
        mount -t ext4 -o dax /dev/pmem1 /mnt/pmem",
    );
    vm.exec_with("cat >/dev/shm/known", &WRITTEN);
    vm.exec("cp /dev/shm/known /root/known; cp /dev/shm/known /mnt/pmem/known; sync");
    vm.exec(&format!(
        "setsid sh /load </dev/null >/dev/null 2>&1 &
        setsid iperf3 -c {HOST} -p {} -t 80000 --bidir -b 50M --pacing-timer 50000 </dev/null >/dev/shm/iperf.log 2>&1 &",
        PORTS[0]
    ));
}

/// A shell function that waits for a second without starting a process. A process takes an emulated host a
/// tenth of a second, and its guests longer, and the load would lack that time.
const SECOND: &str = "[ -p /dev/shm/never ] || mkfifo /dev/shm/never
    exec 3<>/dev/shm/never
    second() { read -r -t 1 nothing <&3 || :; }";

/// Number of completed rounds of the load.
pub fn rounds(vm: &Vm) -> u32 {
    vm.exec("cat /dev/shm/rounds 2>/dev/null || echo 0").trim().parse().unwrap()
}

/// Waits until the load has completed one more round.
pub fn works(vm: &Vm) {
    let until = rounds(vm) + 1;
    vm.exec(&format!(
        "{SECOND}
        until [ -e /dev/shm/rounds ] && read -r done </dev/shm/rounds && [ $done -ge {until} ]; do
            if [ -e /dev/shm/load ]; then cat /dev/shm/load /dev/shm/fio.log >&2; exit 1; fi
            second
        done"
    ));
}

/// Ends the load of a guest and checks all data that it could have lost.
pub fn is_whole(vm: &Vm) {
    let load = vm.exec(&format!(
        "{SECOND}
        touch /dev/shm/stop
        until [ -e /dev/shm/load ]; do second; done
        killall -q iperf3 || true
        grep -q good /dev/shm/load || cat /dev/shm/fio.log; cat /dev/shm/load"
    ));
    assert_eq!(load.trim(), "good", "fio must read what it wrote");
    // Drop the guest's page cache, so that the data is read from the devices again.
    let sums = vm.exec(&format!(
        "sync; echo 3 >/proc/sys/vm/drop_caches; /usr/bin/sha256sum {COPIES} /known /mnt/root/known"
    ));
    let found: Vec<&str> = sums.lines().map(|line| line.split(' ').next().unwrap()).collect();
    let [image, written] = &*SUMS;
    assert_eq!(found, [written, written, written, image, image], "{sums}");
    // A number of bytes does not depend on the speed of an emulated network. With `--bidir`, iperf3 would end
    // when one direction has carried them.
    for direction in ["", "--reverse"] {
        let end =
            vm.exec(&format!("sleep 1; iperf3 -c {HOST} -p {} -n 2M {direction} | grep receiver", PORTS[1]));
        assert!(!end.contains(" 0.00 bits/sec"), "{end}");
    }
    assert_eq!(vm.exec("dd if=/dev/hwrng bs=64 count=1 iflag=fullblock 2>/dev/null | wc -c").trim(), "64");
    assert_eq!(trouble(vm), "");
}

fn sha256(bytes: &[u8]) -> String {
    let digest = Sha256::digest(bytes);
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}
