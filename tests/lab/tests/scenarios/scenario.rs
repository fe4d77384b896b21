//! What a scenario needs, and how it runs on host 0.

use std::process::ExitCode;

use blixard_lab::{Cluster, SOURCE, is_lab};

use crate::place::{HUNG, Place, Release, is_cold};
use crate::{emulator, warm};

/// A story on new hosts. They form a cluster, and have a default kernel and the image `busybox`.
pub struct Scenario {
    path: &'static str,
    story: fn(&Cluster),
    is_warm: bool,
    runs_release: bool,
    are_apart: bool,
    pub needs_nix: bool,
    /// The script in `tests/` that creates an image for it.
    pub image_script: Option<&'static str>,
    pub sdk: Option<&'static str>,
    pub hosts: u8,
    pub only_in: Option<Place>,
    pub is_long: bool,
    pub tests_real_host: bool,
    pub needs_server: bool,
    pub imports: bool,
    pub release: Option<Release>,
}

/// A scenario from a function that takes a `Host`.
macro_rules! one_host {
    ($story:ident) => {
        Scenario::new(concat!(module_path!(), "::", stringify!($story)), 1, |all| $story(all.hosts::<1>()[0]))
    };
}

/// A scenario from a function that takes a `&Cluster`.
macro_rules! three_hosts {
    ($story:ident) => {
        Scenario::new(concat!(module_path!(), "::", stringify!($story)), 3, $story)
    };
}

/// The same with two hosts.
macro_rules! two_hosts {
    ($story:ident) => {
        Scenario::new(concat!(module_path!(), "::", stringify!($story)), 2, $story)
    };
}

/// The same with two hosts that have not joined each other. Only the first has a kernel and an image.
macro_rules! two_clusters {
    ($story:ident) => {
        Scenario::new(concat!(module_path!(), "::", stringify!($story)), 2, $story).apart()
    };
}

pub(crate) use {one_host, three_hosts, two_clusters, two_hosts};

impl Scenario {
    pub const fn new(path: &'static str, hosts: u8, story: fn(&Cluster)) -> Self {
        Self {
            path,
            story,
            hosts,
            is_warm: false,
            only_in: None,
            is_long: false,
            tests_real_host: false,
            needs_server: false,
            imports: false,
            release: None,
            runs_release: false,
            are_apart: false,
            needs_nix: false,
            image_script: None,
            sdk: None,
        }
    }

    /// VMs of the default size start from a template. Without this, every VM boots.
    pub const fn warm(self) -> Self {
        Self { is_warm: true, ..self }
    }

    /// The lab does not reuse an earlier import of kernel and image. The rig never does.
    pub const fn importing(self) -> Self {
        Self { imports: true, ..self }
    }

    /// Each host is a cluster of its own.
    pub const fn apart(self) -> Self {
        Self { are_apart: true, ..self.only_in_lab() }
    }

    /// It runs the `nix` of this machine.
    pub const fn with_nix(self) -> Self {
        Self { needs_nix: true, ..self.only_in_lab() }
    }

    /// It runs this installation of `tests/e2b.sh`.
    pub const fn with_sdk(self, name: &'static str) -> Self {
        Self { sdk: Some(name), ..self.only_in_lab() }
    }

    /// It needs the image of `tests/buildah.sh`.
    pub const fn with_buildah(self) -> Self {
        Self { image_script: Some("buildah.sh"), ..self.long().only_in_lab() }
    }

    /// It needs the image of `tests/postgres.sh`.
    pub const fn with_postgres(self) -> Self {
        Self { image_script: Some("postgres.sh"), ..self.long().only_in_lab() }
    }

    /// It needs the image of this script in `tests/`.
    pub const fn with_image(self, script: &'static str) -> Self {
        Self { image_script: Some(script), ..self.long().only_in_lab() }
    }

    /// It is left out of `make test`.
    pub const fn long(self) -> Self {
        Self { is_long: true, ..self }
    }

    /// `make test-full` repeats it in the rig, because KVM, seccomp or cgroups can change its result.
    pub const fn also_in_rig(self) -> Self {
        Self { tests_real_host: true, ..self }
    }

    /// It needs KVM, the real VMM, cgroup limits, a block device or the host's clock.
    pub const fn only_in_rig(self) -> Self {
        Self { only_in: Some(Place::Rig), ..self.also_in_rig() }
    }

    /// Its hosts have two NUMA nodes, two threads per core, and their state on a disk with 4 KiB sectors.
    pub const fn on_server(self) -> Self {
        Self { needs_server: true, ..self.only_in_rig() }
    }

    /// It needs development builds of the programs.
    pub const fn only_in_lab(self) -> Self {
        Self { only_in: Some(Place::Lab), ..self }
    }

    /// It uses programs of a release, and belongs to the suite `release`.
    pub const fn with_release(self, release: Release) -> Self {
        Self { release: Some(release), ..self.long().only_in_lab() }
    }

    /// The hosts begin with the programs of a release.
    pub const fn on_release(self, release: Release) -> Self {
        Self { runs_release: true, ..self.with_release(release).importing() }
    }

    /// `MODULE::FUNCTION`
    pub fn name(&self) -> &'static str {
        self.path.split_once("::").unwrap().1
    }

    /// Prepares the hosts and runs the story.
    pub fn play(&self) -> ExitCode {
        let result = std::panic::catch_unwind(|| {
            let cluster = Cluster::here();
            let is_warm = self.is_warm && !is_cold();
            // With so few, images get no templates of their own, each of which takes another boot.
            let templates = if is_warm { 3 } else { 0 };
            cluster.on_all(|host| host.configure(&format!("BLIXARD_AGENT_TEMPLATES={templates}")));
            if self.runs_release {
                cluster.on_all(|host| drop(host.sh(&format!("sh {SOURCE}/tests/release/unpack.sh")).good()));
            }
            if self.are_apart {
                cluster.start();
            } else {
                cluster.form();
            }
            cluster.import();
            if is_warm {
                warm::warm_up(cluster.hosts::<1>()[0]);
            }
            (self.story)(&cluster);
        });
        match result {
            Ok(()) => ExitCode::SUCCESS,
            Err(_) if !is_lab() && emulator::has_hung_a_guest() => HUNG.into(),
            Err(_) => ExitCode::FAILURE,
        }
    }
}
