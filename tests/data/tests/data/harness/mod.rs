//! What all tests use: their declaration, their hosts, and a user's shell.

mod cgroups;
mod cluster;
pub mod enclosure;
// The crate of these two would make this program depend on the agent's API.
#[path = "../../../../src/kernel.rs"]
mod kernel;
#[path = "../../../../src/patience.rs"]
#[allow(unused_imports, reason = "its unit test is not built here")]
mod patience;
mod strace;
mod user;

use std::time::Duration;
use std::{env, thread};

use libtest_mimic::Trial;

pub use cgroups::Cgroups;
pub use cluster::{CEPH_SCRIPTS, Cluster};
use patience::Patience;
pub use user::{Process, User, host_in};

/// The limit for a command or a wait, on an idle machine.
const PATIENCE: Duration = Duration::from_secs(60);

pub struct Case {
    pub path: &'static str,
    pub hosts: u32,
    pub body: fn(&Cluster),
    pub is_long: bool,
}

/// `case!(HOSTS, FUNCTION)` declares a test. With 0 hosts, the test calls [`Cluster::form`] itself.
macro_rules! case {
    ($hosts:expr, $body:ident) => {
        Case {
            path: concat!(module_path!(), "::", stringify!($body)),
            hosts: $hosts,
            body: $body,
            is_long: false,
        }
    };
}
pub(crate) use case;

impl Case {
    /// Leaves the test to the suite `data`.
    pub const fn long(self) -> Self {
        Self { is_long: true, ..self }
    }

    pub fn name(&self) -> &str {
        self.path.split_once("::").unwrap().1
    }

    pub fn trial(&self) -> Trial {
        enclosure::trial(self.name().into()).with_ignored_flag(self.is_long)
    }

    pub fn play(&self) {
        let cluster = Cluster::new("--election-timeout 1000");
        if self.hosts > 0 {
            cluster.form(self.hosts);
        }
        (self.body)(&cluster);
    }
}

/// `DATA_PATIENCE` shortens or extends all timeouts, in percent.
fn patience(time: Duration) -> Patience {
    Patience::new(time * env::var("DATA_PATIENCE").map_or(100, |percent| percent.parse().unwrap()) / 100)
}

#[track_caller]
pub fn until(what: &str, holds: impl FnMut() -> bool) {
    within(PATIENCE, what, holds);
}

#[track_caller]
pub fn within(time: Duration, what: &str, mut holds: impl FnMut() -> bool) {
    let (mut patience, mut pause) = (patience(time), Duration::from_millis(10));
    while !holds() {
        assert!(!patience.is_over(), "timeout while waiting until: {what}");
        thread::sleep(pause);
        pause = (pause * 3 / 2).min(Duration::from_millis(500));
    }
}

/// Checks each second that something stays true. This is for timers of the product that must not act.
#[track_caller]
pub fn stays(seconds: u32, what: &str, mut holds: impl FnMut() -> bool) {
    for _ in 0..seconds {
        thread::sleep(Duration::from_secs(1));
        assert!(holds(), "no longer true: {what}");
    }
}
