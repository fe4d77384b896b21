//! A private `/dev` in which `kvm` is a null device. The agent only opens that file and passes it on, so
//! tests without a guest need no KVM. The tests of confinement include this file too.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::Path;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

/// Moves this thread, and the threads and processes that it starts, into a mount namespace with such a
/// `/dev`. Returns false if the test is left out.
pub fn with_null_kvm() -> bool {
    if !blixard_needs::root() || !blixard_needs::check(unshare(CloneFlags::CLONE_NEWNS).is_ok(), "namespaces")
    {
        return false;
    }
    let none = None::<&str>;
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
    let real = File::open("/dev").unwrap();
    mount(Some("tmpfs"), "/dev", Some("tmpfs"), MsFlags::empty(), Some("mode=755")).unwrap();
    fs::create_dir("/dev/net").unwrap();
    let kept = ["null", "zero", "urandom", "net/tun", "vhost-net"].map(|name| (name, name));
    for (name, device) in kept.into_iter().chain([("kvm", "null")]) {
        let (source, target) =
            (format!("/proc/self/fd/{}/{device}", real.as_raw_fd()), format!("/dev/{name}"));
        if Path::new(&source).exists() {
            File::create_new(&target).unwrap();
            mount(Some(source.as_str()), target.as_str(), none, MsFlags::MS_BIND, none).unwrap();
        }
    }
    true
}
