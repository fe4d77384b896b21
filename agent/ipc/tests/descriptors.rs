//! A process without a free descriptor. This is a test program of its own, because the limit applies to the
//! whole process.
#![cfg_attr(test, allow(clippy::unwrap_used))]

use std::os::fd::{AsFd, AsRawFd};
use std::time::{Duration, Instant};

use blixard_ipc::{Connection, Listener};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

#[test]
fn a_listener_that_has_no_descriptor_for_a_connection_accepts_it_when_there_is_one() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("s");
    let listener = Listener::bind(&path, 0o600).unwrap();
    let client = Connection::connect(&path).unwrap();
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    let lowest_free = u64::try_from(client.as_fd().as_raw_fd() + 1).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, lowest_free, hard).unwrap();
    let begun = Instant::now();
    let helper = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_millis(200));
        setrlimit(Resource::RLIMIT_NOFILE, soft, hard).unwrap();
    });
    let accepted = listener.accept();
    let waited = begun.elapsed();
    helper.join().unwrap();
    accepted.unwrap();
    assert!(waited >= Duration::from_millis(100), "a descriptor was free: {waited:?}");
}
