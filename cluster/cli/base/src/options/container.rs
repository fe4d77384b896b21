//! Options of `docker run` that need no action in a VM. Some of their values would, and those are refused.
//! Compose files have fields with the same values.

use blixard_api::attachments::{Attachments, Port};
use blixard_manifest::syntax::container::{Check, device, ipc, log_driver, pid, runtime, uts, volume_driver};
use clap::{Arg, ArgAction, Args};

/// Options without a value.
const FLAGS: [&str; 4] = ["init", "oom-kill-disable", "disable-content-trust", "sig-proxy"];
/// Options of which each value is harmless.
const ANY_VALUE: &str = "blkio-weight blkio-weight-device cgroup-parent cgroupns cpu-period \
    cpu-rt-period cpu-rt-runtime cpu-shares cpuset-cpus cpuset-mems device-cgroup-rule isolation \
    kernel-memory log-opt memory-reservation memory-swap memory-swappiness userns";
/// Options of which some values are harmless.
const SOME_VALUES: [(&str, Check); 7] = [
    ("device", device),
    ("ipc", ipc),
    ("log-driver", log_driver),
    ("pid", pid),
    ("runtime", runtime),
    ("uts", uts),
    ("volume-driver", volume_driver),
];

/// The options of containers. The help does not list them.
#[derive(Debug, Args)]
#[command(args = harmless())]
pub struct ContainerOptions {
    /// Further port for --publish-all
    #[arg(long, hide = true)]
    expose: Vec<Port>,
}

impl ContainerOptions {
    /// Publishes the exposed ports if `-P` is given. Other VMs reach all ports anyway.
    pub fn add_to(&self, attachments: &mut Attachments) {
        for port in &self.expose {
            let is_same = |known: &Port| (known.vm, known.protocol) == (port.vm, port.protocol);
            if attachments.publish_exposed && !attachments.ports.iter().any(is_same) {
                attachments.ports.push(Port::anywhere(port.vm, port.count, port.protocol));
            }
        }
    }
}

fn harmless() -> Vec<Arg> {
    let option = |name: &'static str| Arg::new(name).long(name).hide(true).action(ArgAction::Append);
    let flags = FLAGS.map(|name| option(name).action(ArgAction::SetTrue));
    let any = ANY_VALUE.split(' ').map(|name| match name {
        "cpu-shares" => option(name).short('c'),
        _ => option(name).allow_negative_numbers(true),
    });
    let some = SOME_VALUES.map(|(name, check)| option(name).value_parser(check));
    flags.into_iter().chain(any).chain(some).collect()
}
