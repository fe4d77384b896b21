//! Options of copies to another cluster.

use blixard_api::ProjectName;
use clap::{Args, ValueEnum};

/// Where a copy goes.
#[derive(Debug, Args)]
pub struct Destination {
    /// Context of the cluster that gets the copy
    #[arg(long, value_name = "CONTEXT")]
    pub to: String,
    /// Project of the copy [default: that of the context, or else that of the original]
    #[arg(long, value_name = "NAME")]
    pub to_project: Option<ProjectName>,
    /// Name of the copy [default: that of the original]
    #[arg(long)]
    pub name: Option<String>,
}

/// How the other cluster keeps disks.
#[derive(Debug, Args)]
pub struct DiskOptions {
    /// Storage in the other cluster, or `local` [default: the one with the same name]
    #[arg(long, value_name = "NAME")]
    pub storage: Option<String>,
    /// Copy shared volumes as ordinary ones; without this they are refused
    #[arg(long)]
    pub unshare: bool,
}

/// Settings of a VM that depend on its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Tie {
    /// Conditions on the labels of its node
    Constraints,
    /// Its networks; the copy is in `default`, unless it has no network
    Networks,
    /// Its fixed addresses
    Addresses,
    /// Its published ports
    Ports,
    /// Its secrets
    Secrets,
    /// Its folders of a host
    Shares,
}
