//! `pull` and `image pull`.

use blixard_api::image::PullImage;
use clap::Args;

use crate::error::CliError;
use crate::output::results::created;
use crate::remote::context::Context;
use crate::remote::pull::{Audience, download_for};

/// Options of `pull`.
#[derive(Debug, Args)]
pub struct PullOptions {
    /// Platform: linux/amd64, or a variant of it such as linux/amd64/v3
    ///
    /// The default is linux/amd64.
    #[arg(long)]
    pub platform: Option<String>,
    /// Store it for the project only, even if it needs no credentials and you may change the common images
    #[arg(long)]
    pub private: bool,
    /// Let all projects use the image, even if it is pulled with credentials
    #[arg(long, conflicts_with = "private")]
    pub common: bool,
    /// Image, named as in Docker: nginx, nginx:1.27, ghcr.io/org/app or app@sha256:…
    pub image: String,
}

/// `pull`.
pub async fn pull(context: &Context, options: PullOptions) -> Result<u8, CliError> {
    let pull =
        PullImage { reference: options.image, always: true, platform: options.platform, credentials: None };
    let audience = match (options.private, options.common) {
        (true, _) => Audience::Private,
        (_, true) => Audience::Common,
        _ => Audience::Usual,
    };
    let view = download_for(context, audience, pull).await?;
    created(context.output, &view, &view.name)
}
