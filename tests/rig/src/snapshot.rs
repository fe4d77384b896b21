//! Snapshots of booted hosts: memory, devices, and the root disk at that moment. One snapshot serves any
//! number of hosts and runs.

use crate::cache::{self, Cache, Entry, Kind};
use crate::leash::{self, Leash};
use crate::qemu::{self, Origin, Plan};
use crate::say::say;
use crate::ssh::{self, Address, Shell};
use crate::{programs, recipe};
use std::fs;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

/// Increase this when the creation of snapshots changes in a way that the other parts of the key do not show.
const VERSION: &str = "3";
/// A boot takes half a minute under emulation; a loaded machine may need many times that.
const BOOT_LIMIT: Duration = Duration::from_secs(900);

/// Waits for the end of the boot, loads what every run uses into the page cache, and writes all dirty pages.
/// The wait for udev is needed because on a loaded machine it is still loading kvm when systemd reports that
/// it is running.
pub const SETTLE: &str = "systemctl is-system-running --wait
    udevadm settle --timeout=120
    [ -c /dev/kvm ] || { echo no /dev/kvm; exit 1; }
    tr -d - </proc/sys/kernel/random/uuid >/dev/null; ip -br addr >/dev/null; hostname >/dev/null
    mount -t tmpfs none /mnt; umount /mnt; sync";
/// Features that an emulated host keeps in use while it runs.
pub const HOLD: &str = include_str!("hold.sh");
/// Reports on the console, which we can read, when no ssh session is left.
const WATCH: &str = "setsid sh -c 'while pgrep -f \"^sshd(-session)?: root\" >/dev/null; do sleep 0.1; done
    sync; echo rig-is-idle >/dev/ttyS0' >/dev/null 2>&1 &";
const IDLE: &[u8] = b"rig-is-idle";

/// Why no snapshot can be taken.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The cache failed.
    #[error("cannot use the cache")]
    Cache(#[from] cache::Error),
    /// The host failed.
    #[error("the first boot failed")]
    Boot(#[from] qemu::Error),
    /// The host could not be controlled.
    #[error("the first boot failed")]
    Control(#[from] ssh::Error),
    /// A signal or the time limit ended the first boot.
    #[error("the first boot was stopped")]
    Stopped(#[from] leash::Error),
    /// A file could not be moved to its place.
    #[error("cannot keep the files of the snapshot")]
    Keep(#[source] io::Error),
}

/// Returns the snapshot for this plan. If there is none, boots a host once to take it.
pub fn ensure(cache: &Cache, image: &Entry, plan: &Plan<'_>, leash: &Leash) -> Result<Entry, Error> {
    let parts = [
        VERSION,
        HOLD,
        &image.path().to_string_lossy(),
        &programs::qemu_version(),
        &plan.accel.name,
        &plan.fingerprint(),
    ];
    cache.ensure(Kind::Snapshot, &recipe::key(&parts), leash, |new| make(new, image, plan, leash))
}

fn make(new: &Path, image: &Entry, plan: &Plan<'_>, leash: &Leash) -> Result<(), Error> {
    say("first run with hosts of this shape: booting one to take a snapshot");
    let start = Instant::now();
    leash.limit(BOOT_LIMIT)?;
    let plan = Plan { shares: &[], switch: None, ..*plan };
    let folder = new.join("host");
    let origin = Origin::Boot;
    let mut host = plan.start(0, &folder, &origin, leash)?;
    host.resume(&origin)?;
    let address = Address::of(&mut host, image.path())?;
    let mut shell = Shell::open(&mut host, &address, leash)?;
    shell.run(&host, SETTLE)?;
    if plan.accel.emulated {
        shell.run(&host, HOLD)?;
    }
    shell.run(&host, WATCH)?;
    shell.close()?;
    // QEMU appends the console to a file, so there is no event to wait for.
    while !fs::read(folder.join("console")).is_ok_and(|text| text.windows(IDLE.len()).any(|w| w == IDLE)) {
        leash.check()?;
        if host.ended() {
            return Err(ssh::Error::HostEnded(host.last_words()).into());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    host.save(&new.join("state"))?;
    drop(host);
    fs::rename(folder.join("root"), new.join("root")).map_err(Error::Keep)?;
    fs::remove_dir_all(&folder).map_err(Error::Keep)?;
    leash.limit(Duration::ZERO)?;
    say(format_args!("snapshot taken in {:.0} s", start.elapsed().as_secs_f32()));
    Ok(())
}
