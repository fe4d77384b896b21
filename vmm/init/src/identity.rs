//! Gives a restored or forked guest its new identity: time, random numbers, host name, addresses.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use blixard_util::locks::ignore_poison;
use blixard_vmm_api::guest::{GuestConfig, Identity};

use crate::network::Nics;
use crate::{console, names, sys};

/// The identity of this guest, from boot or from the last restore.
#[derive(Default)]
pub struct CurrentIdentity {
    current: Mutex<Option<(GuestConfig, Nics)>>,
    reseeded: AtomicBool,
}

impl CurrentIdentity {
    /// Stores the identity that the guest has after boot.
    pub fn set(&self, config: GuestConfig, nics: Nics) {
        *ignore_poison(self.current.lock()) = Some((config, nics));
    }

    /// Whether the kernel has got new random bytes with the last identity.
    pub fn is_reseeded(&self) -> bool {
        self.reseeded.load(Ordering::SeqCst)
    }

    /// Takes on a new identity. A step that fails is reported on the console, and the others are still done.
    pub fn refresh(&self, identity: &Identity) {
        if let Err(error) = sys::set_clock(Duration::from_nanos(identity.unix_ns)) {
            console::line(&format!("cannot set the clock: {error}"));
        }
        let reseeded =
            File::open("/dev/urandom").and_then(|random| sys::reseed(random.as_fd(), &identity.seed));
        self.reseeded.store(reseeded.is_ok(), Ordering::SeqCst);
        if let Err(error) = reseeded {
            console::line(&format!("cannot reseed the kernel's random numbers: {error}"));
        }
        if !identity.hostname.is_empty()
            && let Err(error) = nix::unistd::sethostname(&identity.hostname)
        {
            console::line(&format!("cannot set the host name: {error}"));
        }
        let mut current = ignore_poison(self.current.lock());
        let Some((config, nics)) = current.as_mut() else { return };
        let before = config.clone();
        if !identity.hostname.is_empty() {
            config.hostname.clone_from(&identity.hostname);
        }
        if !identity.nics.is_empty() && identity.nics != config.nics {
            if let Err(error) = nics.reconfigure(&identity.nics) {
                console::line(&console::chain(&error));
            }
            config.nics.clone_from(&identity.nics);
        }
        // The host repeats the identity on each connection of the guest link. Without a change, keep what the
        // guest itself has written to these files.
        if before != *config {
            for failed in names::rewrite(&before, config, Path::new("/etc")) {
                console::line(&failed);
            }
        }
    }
}
