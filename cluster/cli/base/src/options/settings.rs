//! Settings of a VM that `run` and `update` share. Those that are not given keep their value.

use blixard_api::attachments::Attachments;
use blixard_api::share::ShareMount;
use blixard_api::sizes::Unstated;
use blixard_api::upgrade::spelling;
use blixard_api::vm::VmSpec;
use blixard_manifest::syntax::limits::{Limit, parse_idle_time};
use clap::Args;

use super::container::ContainerOptions;
use super::expiry::{AnnotationOptions, ExpiryOptions};
use super::guest_names::NameOptions;
use super::health::HealthOptions;
use super::limits::LimitOptions;
use super::mounts::MountOptions;
use super::network::NetworkOptions;
use super::placement::PlacementOptions;
use super::process::ProcessOptions;
use super::secrets::SecretOptions;
use super::shares::parse_share;
use crate::error::CliError;
use crate::units;

/// The options of `run` and `update` with the same meaning in both.
#[derive(Debug, Args)]
pub struct Settings {
    /// Number of vCPUs [new VMs: see `blixard defaults show`]
    ///
    /// 1 to 32 are allowed.
    #[arg(long, visible_alias = "cpus", value_name = "N", value_parser = units::parse_vcpus, help_heading = "Machine")]
    pub vcpus: Option<u32>,
    /// Memory, for example 256M or 1G [new VMs: see `blixard defaults show`]
    #[arg(short, long, value_name = "SIZE", value_parser = units::parse_mib_u32, help_heading = "Machine")]
    pub memory: Option<u32>,
    /// Size of the writable disk, for example 1G [new VMs: it grows when it gets full]
    #[arg(long, value_name = "SIZE", value_parser = units::parse_mib, help_heading = "Machine")]
    pub disk: Option<u64>,
    /// Storage for the disk and for new volumes, or `local` [new VMs: see `blixard defaults show`]
    ///
    /// `blixard volume move vm:NAME` changes it for a VM that exists.
    #[arg(long, value_name = "NAME", help_heading = "Machine")]
    pub storage: Option<String>,
    /// Working directory
    ///
    /// New VMs use that of the image.
    #[arg(short, long, value_name = "DIR")]
    pub workdir: Option<String>,
    /// User and optionally group, by name or number: USER or USER:GROUP
    ///
    /// New VMs use the user of the image.
    #[arg(short, long)]
    pub user: Option<String>,
    /// Program to run instead of the image's entry point
    ///
    /// The arguments that the image has for its entry point are left out too. An empty value removes both.
    #[arg(long, value_name = "PROGRAM")]
    pub entrypoint: Option<String>,
    /// Seconds that the guest gets to shut down, unless a command names another time [new VMs: 10]
    ///
    /// Up to a day is allowed, and -1 means a day. The time also replaces the default of 30 s for `node
    /// drain` and preemption. A change needs no restart.
    #[arg(long, value_name = "SECONDS", allow_negative_numbers = true, value_parser = parse_stop_timeout)]
    pub stop_timeout: Option<u32>,
    /// Let the VM sleep after this time without network traffic, `exec` or console, or `off` [new VMs: off]
    ///
    /// A sleeping VM has its memory on the disk of its host. The first packet, `exec` or `console` wakes it.
    /// A change needs no restart.
    #[arg(long, value_name = "TIME", value_parser = parse_idle_time, help_heading = "Machine")]
    pub idle_suspend: Option<Limit>,
    /// Guest kernel [new VMs: default]
    ///
    /// If a kernel was imported from the image, new VMs use that one instead of `default`.
    #[arg(long, value_name = "NAME", help_heading = "Machine")]
    pub kernel: Option<String>,
    /// Parameters to add to the kernel's command line
    #[arg(long, value_name = "WORDS", help_heading = "Machine")]
    pub cmdline: Option<String>,
    /// Boot a kernel for each start, instead of continuing from a template; --cold=false undoes it
    ///
    /// --cold alone means `true`, and a value needs `=`. New VMs have `false`.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL",
        hide_possible_values = true, help_heading = "Machine")]
    pub cold: Option<bool>,
    #[command(flatten)]
    pub expiry: ExpiryOptions,
    #[command(flatten)]
    pub annotations: AnnotationOptions,
    #[command(flatten)]
    pub secrets: SecretOptions,
    #[command(flatten)]
    pub limits: LimitOptions,
    // The headings of these begin here, and would also apply to what follows them.
    #[command(flatten)]
    pub network: NetworkOptions,
    #[command(flatten)]
    pub names: NameOptions,
    #[command(flatten)]
    pub mounts: MountOptions,
    /// Folder or file of a share, which `blixard share ls` lists
    ///
    /// The VM runs on a node that offers the share, and stays there. Can be repeated.
    #[arg(long, value_name = "NAME[/SUB]:/PATH[:ro]", value_parser = parse_share, help_heading = "Volumes")]
    pub share: Vec<ShareMount>,
    #[command(flatten)]
    pub placement: PlacementOptions,
    #[command(flatten)]
    pub health: HealthOptions,
    #[command(flatten)]
    pub process: ProcessOptions,
    #[command(flatten)]
    pub container: ContainerOptions,
}

impl Settings {
    /// The sizes for which a new VM gets the defaults of its project.
    pub fn unstated(&self) -> Unstated {
        let (vcpus, memory_mib) = (self.vcpus.is_none().then_some(0), self.memory.is_none().then_some(0));
        Unstated { vcpus, memory_mib, disk: self.disk.is_none() }
    }

    /// Changes a specification. An empty `command` keeps that of the specification.
    ///
    /// # Errors
    /// A number that has no form in the API, or an action without a time to live.
    pub fn change(&self, command: &[String], spec: &mut VmSpec) -> Result<(), CliError> {
        if let Some(vcpus) = self.vcpus {
            spec.vcpus = u8::try_from(vcpus).map_err(|_| CliError::Value {
                message: format!("{vcpus} vCPUs are too many"),
                field: "spec.vcpus",
                possible: "1 to 32 are allowed".into(),
            })?;
        }
        spec.memory_mib = self.memory.unwrap_or(spec.memory_mib);
        spec.disk_mib = self.disk.unwrap_or(spec.disk_mib);
        if let Some(program) = &self.entrypoint {
            // As in docker, a different entry point does not get the image's arguments.
            let words = if program.is_empty() { vec![] } else { vec![program.clone()] };
            (spec.entrypoint, spec.command) = (Some(words), Some(Vec::new()));
        }
        if !command.is_empty() {
            spec.command = Some(command.to_vec());
        }
        for (given, known) in [
            (&self.workdir, &mut spec.cwd),
            (&self.user, &mut spec.user),
            (&self.kernel, &mut spec.kernel),
            (&self.storage, &mut spec.storage),
            (&self.network.network.first().map(|nic| nic.network.clone()), &mut spec.network),
        ] {
            if given.is_some() {
                known.clone_from(given);
            }
        }
        if let Some(words) = &self.cmdline {
            spec.cmdline.clone_from(words);
            spelling::make_typed(spec);
        }
        spec.cold = self.cold.unwrap_or(spec.cold);
        spec.stop_grace_ms = self.stop_timeout.map(units::seconds_in_ms).or(spec.stop_grace_ms);
        spec.expiry = self.expiry.applied_to(spec.expiry)?;
        self.annotations.change(&mut spec.annotations);
        self.placement.change(&mut spec.placement);
        spec.standby_ms = self.placement.standby.or(spec.standby_ms);
        if let Some(restart) = &self.placement.restart {
            spec.restart = restart.clone();
        }
        self.health.change(&mut spec.health);
        self.process.change(&mut spec.process);
        Ok(())
    }

    /// The ports, names, volumes and limits that are given.
    ///
    /// # Errors
    /// The signal for secrets has no file.
    pub fn attachments(&self) -> Result<Attachments, CliError> {
        let mut attachments = Attachments { limits: self.limits.limits(), ..Attachments::default() };
        attachments.idle_suspend_ms = self.idle_suspend.and_then(|Limit(ms)| ms);
        self.network.add_to(&mut attachments);
        self.names.add_to(&mut attachments);
        attachments.outbound = super::outbound::of_arguments(&self.network.outbound)?;
        self.mounts.add_to(&mut attachments);
        self.container.add_to(&mut attachments);
        attachments.scopes_mut().for_each(|scope| *scope = self.network.publish_scope);
        attachments.shares.extend_from_slice(&self.share);
        self.secrets.check()?;
        attachments.secrets = self.secrets.uses();
        Ok(attachments)
    }
}

/// In Docker -1 is no limit. A day is the most that a node accepts.
fn parse_stop_timeout(text: &str) -> Result<u32, String> {
    if text == "-1" { Ok(24 * 60 * 60) } else { units::parse_seconds(text) }
}
