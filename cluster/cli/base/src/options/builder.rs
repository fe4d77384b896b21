//! The options for the VM that builds images.

use blixard_build::{DEFAULT_IMAGE, Settings};
use clap::{Args, FromArgMatches};

use crate::error::CliError;
use crate::units::parse_mib_u32;

/// Image and size of the builder.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Builder")]
pub struct BuilderOptions {
    /// Image with Buildah; it is pulled if the cluster lacks it
    #[arg(long, value_name = "IMAGE", env = "BLIXARD_BUILDER_IMAGE", default_value = DEFAULT_IMAGE)]
    builder_image: String,
    /// Memory of the builder
    #[arg(long, value_name = "SIZE", env = "BLIXARD_BUILDER_MEMORY", default_value = "2G",
        value_parser = parse_mib_u32)]
    builder_memory: u32,
    /// vCPUs of the builder
    #[arg(long, value_name = "N", env = "BLIXARD_BUILDER_CPUS", default_value_t = 2)]
    builder_cpus: u8,
}

impl BuilderOptions {
    /// The values of the variables, for a command without these options.
    pub fn of_environment() -> Result<Self, CliError> {
        let matches = Self::augment_args(clap::Command::new("blixard")).try_get_matches_from(["blixard"]);
        matches.and_then(|matches| Self::from_arg_matches(&matches)).map_err(|error| CliError::Usage {
            message: error.to_string().lines().next().unwrap_or_default().replacen("error: ", "", 1),
            suggestion: "correct BLIXARD_BUILDER_MEMORY or BLIXARD_BUILDER_CPUS".into(),
        })
    }

    /// What they say.
    pub fn settings(&self) -> Settings {
        let image = self.builder_image.clone();
        Settings { image, vcpus: self.builder_cpus, memory_mib: self.builder_memory }
    }
}
