//! `image save`.

use blixard_api::ProjectName;
use clap::Args;
use clap::builder::{PathBufValueParser, TypedValueParser};

use crate::error::CliError;
use crate::options::global::Target;
use crate::output::progress::Progress;
use crate::remote::context::Context;
use crate::remote::download::{target, write};
use crate::remote::images::owner_of;

/// Options of `image save`.
#[derive(Debug, Args)]
pub struct SaveOptions {
    /// Names
    #[arg(required = true, value_name = "IMAGE")]
    pub names: Vec<String>,
    /// File to write [default: standard output]
    // Replaces the global option for the output format, because it has the same id. A format that precedes
    // the command arrives here too.
    #[arg(id = "output", short, long, value_name = "FILE",
        value_parser = PathBufValueParser::new().map(Target::File))]
    pub target: Option<Target>,
}

/// `image save`.
pub async fn save(context: &Context, options: SaveOptions) -> Result<u8, CliError> {
    let path = target(options.target, || format!("blixard image save {} -o FILE", options.names.join(" ")))?;
    let what = options.names.join(", ");
    let progress = Progress::start(context.output, &format!("saving {what}"));
    let mut owner = ProjectName::default();
    for name in &options.names {
        if owner.is_empty() {
            owner = owner_of(context, name, false).await?;
        }
    }
    let archive = context.client.save_images(&owner, &options.names).await?;
    write(archive, path.as_deref(), &format!("saved {what}"), progress).await
}
