//! Settings of a VM that `run` and `update` share. Those that are not given keep their value.

use std::collections::BTreeMap;

use blixard_api::attachments::Attachments;
use blixard_api::placement::{Placement, Restart};
use blixard_api::vm::VmSpec;
use blixard_vmm_api::template::{COLD_WORD, has_word};
use clap::Args;

use super::guest_names::NameOptions;
use super::health::HealthOptions;
use super::limits::LimitOptions;
use super::mounts::MountOptions;
use super::network::NetworkOptions;
use super::placement::PlacementOptions;
use super::secrets::SecretOptions;
use crate::error::CliError;
use crate::units;

/// The options of `run` and `update` with the same meaning in both.
#[derive(Debug, Args)]
pub struct Settings {
    /// Number of vCPUs [new VMs: 1]
    ///
    /// 1 to 32 are allowed.
    #[arg(long, visible_alias = "cpus", value_name = "N", value_parser = units::parse_vcpus, help_heading = "Machine")]
    pub vcpus: Option<u32>,
    /// Memory, for example 256M or 1G [new VMs: 256M]
    #[arg(short, long, value_name = "SIZE", value_parser = units::parse_mib_u32, help_heading = "Machine")]
    pub memory: Option<u32>,
    /// Size of the writable disk, for example 1G [new VMs: 1G]
    #[arg(long, value_name = "SIZE", value_parser = units::parse_mib, help_heading = "Machine")]
    pub disk: Option<u64>,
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
    /// The arguments that the image has for its entry point are left out too.
    #[arg(long, value_name = "PROGRAM")]
    pub entrypoint: Option<String>,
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
    #[command(flatten)]
    pub placement: PlacementOptions,
    #[command(flatten)]
    pub health: HealthOptions,
}

impl Settings {
    /// Changes a specification. An empty `command` keeps that of the specification.
    ///
    /// # Errors
    /// A number that has no form in the API.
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
            (spec.entrypoint, spec.command) = (Some(vec![program.clone()]), Some(Vec::new()));
        }
        if !command.is_empty() {
            spec.command = Some(command.to_vec());
        }
        for (given, known) in [
            (&self.workdir, &mut spec.cwd),
            (&self.user, &mut spec.user),
            (&self.kernel, &mut spec.kernel),
            (&self.network.network, &mut spec.network),
        ] {
            if given.is_some() {
                known.clone_from(given);
            }
        }
        let was_cold = has_word(&spec.cmdline, COLD_WORD);
        if let Some(words) = &self.cmdline {
            spec.cmdline.clone_from(words);
        }
        if let Some(cold) = self.cold.or(was_cold.then_some(true)) {
            set_cold(&mut spec.cmdline, cold);
        }
        self.placement.change(&mut spec.placement);
        if let Some(restart) = &self.placement.restart {
            spec.restart = restart.clone();
        }
        self.health.change(&mut spec.health);
        Ok(())
    }

    /// The ports, names, volumes and limits that are given.
    ///
    /// # Errors
    /// A name has two addresses, or the signal for secrets has no file.
    pub fn attachments(&self) -> Result<Attachments, CliError> {
        let mut attachments = Attachments { limits: self.limits.limits(), ..Attachments::default() };
        self.network.add_to(&mut attachments);
        self.names.add_to(&mut attachments)?;
        self.mounts.add_to(&mut attachments);
        self.secrets.check()?;
        attachments.secrets = self.secrets.uses();
        Ok(attachments)
    }
}

/// Adds or removes the word of the kernel's command line that makes a VM boot. All versions of node and agent
/// pass it on.
pub fn set_cold(cmdline: &mut String, cold: bool) {
    if has_word(cmdline, COLD_WORD) != cold {
        let others = cmdline.split(' ').filter(|word| *word != COLD_WORD);
        *cmdline = others.chain(cold.then_some(COLD_WORD)).collect::<Vec<_>>().join(" ").trim().to_owned();
    }
}

/// The specification of a VM for which nothing but the image is known.
pub fn of_image(image: &str) -> VmSpec {
    VmSpec {
        image: image.to_owned(),
        kernel: None,
        vcpus: 1,
        memory_mib: 256,
        disk_mib: 1024,
        entrypoint: None,
        command: None,
        env: BTreeMap::new(),
        cwd: None,
        user: None,
        network: None,
        cmdline: String::new(),
        labels: BTreeMap::new(),
        placement: Placement::default(),
        restart: Restart::default(),
        auto_remove: None,
        health: None,
    }
}
