//! A real Ceph cluster in a network namespace of the test's thread, and hosts with the real service.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use blixard_rbd_api::{Image, Pool, RbdClient};
use blixard_vmm_api::VmId;
use nix::sched::{CloneFlags, unshare};

pub const SIZE: u64 = 16 << 20;
const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/ceph");

pub fn pool() -> Pool {
    Pool { cluster: "ceph".into(), user: "blixard".into(), name: "blixard".into() }
}

pub fn image(volume: u128, claim: u64) -> Image {
    Image { pool: pool(), project: "shop".into(), volume: VmId::from_u128(volume), claim }
}

#[repr(align(4096))]
struct Block([u8; 4096]);

pub fn write(device: &OwnedFd, byte: u8) -> io::Result<()> {
    File::from(device.try_clone()?).write_all_at(&Block([byte; 4096]).0, 0)
}

pub fn read(device: &OwnedFd) -> u8 {
    let mut block = Block([0; 4096]);
    File::from(device.try_clone().unwrap()).read_exact_at(&mut block.0, 0).unwrap();
    block.0[0]
}

#[track_caller]
pub fn eventually(what: &str, holds: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !holds() {
        assert!(Instant::now() < deadline, "not in time: {what}");
        thread::sleep(Duration::from_millis(200));
    }
}

pub struct Ceph(tempfile::TempDir);

impl Ceph {
    pub fn start() -> Option<Self> {
        if !(blixard_needs::root() && blixard_needs::program("ceph-osd")) {
            return None;
        }
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let ceph = Self(tempfile::tempdir().unwrap());
        ceph.sh("ip link set lo up; cluster start $DIR 127.0.0.1");
        Some(ceph)
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env("CEPH_CONF", self.0.path().join("ceph/ceph.conf"));
        command
    }

    /// Runs a script as the administrator of Ceph, and returns its output.
    #[track_caller]
    pub fn sh(&self, script: &str) -> String {
        let script = format!("cluster() {{ sh \"$SCRIPTS/cluster.sh\" \"$@\"; }}; {script}");
        let mut command = self.command("sh");
        command.env("SCRIPTS", SCRIPTS).env("DIR", self.0.path().join("ceph"));
        let output =
            command.env("OWNER", std::process::id().to_string()).args(["-ec", &script]).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// The clients on the blocklist.
    pub fn blocked(&self) -> usize {
        self.sh("ceph osd blocklist ls").lines().filter(|line| line.starts_with("127.")).count()
    }

    pub fn host(&self, name: &str) -> Host<'_> {
        let mut boot = self.command("sh");
        let mut kernel =
            boot.args([&format!("{SCRIPTS}/host.sh"), "boot"]).stdout(Stdio::piped()).spawn().unwrap();
        BufReader::new(kernel.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
        let folder = self.0.path().join(name);
        fs::create_dir(&folder).unwrap();
        let service = self.service(&kernel, &folder);
        Host { ceph: self, rbd: RbdClient::new(folder.join("sock")), kernel, service, folder }
    }

    fn service(&self, kernel: &Child, folder: &Path) -> Child {
        let (mut command, socket) = (self.command("sh"), folder.join("sock"));
        command.args([&format!("{SCRIPTS}/host.sh"), "run", &kernel.id().to_string()]);
        command.args([env!("CARGO_BIN_EXE_blixard-rbd"), "--timeout", "10", "--socket"]).arg(&socket);
        let service = command.arg("--run").arg(folder.join("run")).spawn().unwrap();
        eventually("the service listens", || blixard_ipc::Connection::connect(&socket).is_ok());
        service
    }
}

impl Drop for Ceph {
    fn drop(&mut self) {
        self.sh("cluster stop $DIR");
    }
}

pub struct Host<'a> {
    ceph: &'a Ceph,
    pub rbd: RbdClient,
    kernel: Child,
    service: Child,
    folder: PathBuf,
}

impl Host<'_> {
    /// Creates an image that begins with this byte.
    pub fn import(&self, image: &Image, byte: u8) {
        let content = tempfile::tempfile().unwrap();
        content.write_all_at(&[byte], 0).unwrap();
        assert_eq!(self.rbd.import(image, SIZE, content.as_fd()), Ok(SIZE));
    }

    #[track_caller]
    pub fn open(&self, image: &Image) -> OwnedFd {
        self.rbd.open(image, false).unwrap()
    }

    /// Repeats the request, because it can time out while the service still unmaps the image.
    pub fn close(&self, image: &Image) {
        eventually("the image is closed", || self.rbd.close(image).is_ok());
    }

    pub fn restart_service(&mut self) {
        self.service.kill().unwrap();
        self.service.wait().unwrap();
        self.service = self.ceph.service(&self.kernel, &self.folder);
    }

    /// Has the kernel refuse or accept the type of the key.
    pub fn set_kernel_old(&self, is_old: bool) {
        let path = format!("/proc/{}/root/sys/bus/rbd/old", self.kernel.id());
        fs::write(path, u8::from(is_old).to_string()).unwrap();
    }

    pub fn mapped(&self) -> usize {
        fs::read_dir(format!("/proc/{}/root/sys/bus/rbd/devices", self.kernel.id())).unwrap().count()
    }
}

impl Drop for Host<'_> {
    fn drop(&mut self) {
        for process in [&mut self.service, &mut self.kernel] {
            process.kill().and_then(|()| process.wait()).unwrap();
        }
    }
}
