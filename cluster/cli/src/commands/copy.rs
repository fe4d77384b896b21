//! `copy`: a stopped VM to another cluster.

use clap::Args;

use crate::error::CliError;
use crate::options::copy::{Destination, DiskOptions, Tie};
use crate::output::results::created;
use crate::remote::context::Context;
use crate::remote::copies::sites::Sites;
use crate::remote::copies::vm;

/// Options of `copy`.
#[derive(Debug, Args)]
pub struct CopyVmOptions {
    /// Name or id
    #[arg(value_name = "VM")]
    vm: String,
    #[command(flatten)]
    to: Destination,
    #[command(flatten)]
    disks: DiskOptions,
    /// Leave out these settings; otherwise the other cluster must have what they refer to
    #[arg(long, value_name = "SETTINGS", value_delimiter = ',')]
    without: Vec<Tie>,
}

/// `copy`.
pub async fn copy(context: &Context, options: &CopyVmOptions) -> Result<u8, CliError> {
    let CopyVmOptions { vm, to, disks, without } = options;
    let copy = vm::copy(&Sites::open(context, to).await?, vm, to, disks, without).await?;
    created(context.output, &copy, &copy.name)
}
