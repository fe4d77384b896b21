//! Options of `volume create` and `volume import`.

use blixard_api::volume::CreateVolume;
use clap::Args;

use crate::error::CliError;
use crate::remote::context::new_id;
use crate::units::{parse_label, parse_mib, parse_standby};

/// A volume to create.
#[derive(Debug, Args)]
pub struct NewVolume {
    /// Size, for example 20G [default: 1G, or that of an imported disk]
    ///
    /// An import needs it only for a volume that is larger than the disk.
    #[arg(short, long, value_name = "SIZE", value_parser = parse_mib)]
    size: Option<u64>,
    /// Storage, or `local` for the disk of a host [default: see `blixard defaults show`]
    #[arg(long, value_name = "NAME")]
    storage: Option<String>,
    /// Node [default: that of the first VM that uses the volume, or one with room for an imported disk]
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Keep a copy on another host that lacks at most so much, such as 5s, or `off` [default: see `blixard
    /// defaults show`]
    #[arg(long, value_name = "TIME", value_parser = parse_standby)]
    standby: Option<u64>,
    /// Label
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
    /// Name of the new volume, unique in the project
    name: String,
}

impl NewVolume {
    /// The request that creates it.
    pub fn request(self) -> Result<CreateVolume, CliError> {
        Ok(CreateVolume {
            size_mib: self.size,
            storage: self.storage,
            standby_ms: self.standby,
            node: self.node,
            labels: self.label.into_iter().collect(),
            ..CreateVolume::new(new_id()?, self.name)
        })
    }
}
