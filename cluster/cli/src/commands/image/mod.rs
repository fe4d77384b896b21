//! `image`: root file systems of the cluster.

pub mod build;
pub mod pull;
mod save;

use std::path::PathBuf;

use blixard_api::action::Action;
use blixard_api::client::Upload;
use blixard_api::image::{COMMON, ImageSource, ImageView};
use blixard_workflow::error::unless;
use clap::{Args, Subcommand};

use crate::error::{CliError, code};
use crate::local::nix;
use crate::local::signals::interrupted;
use crate::local::upload::{self, check_name};
use crate::options::copy::Destination;
use crate::output::Table;
use crate::output::results::{change_some, created, inspect_each, lines, list, short_digest};
use crate::output::terminal::confirm;
use crate::remote::context::Context;
use crate::remote::copies::{self, sites::Sites};
use crate::remote::images::{Owners, import_upload, note_if_hiding, owner, owner_of, owners, warn_if_hidden};
use crate::remote::kernels;
use crate::units::{now_ms, show_age, show_bytes};
use pull::PullOptions;
use save::SaveOptions;

/// Longest list of names in a question.
const ASKED_NAMES_MAX: usize = 10;

/// Commands of `image`.
#[derive(Debug, Subcommand)]
pub enum ImageCommand {
    /// Download an image, or a newer version of it, from a registry
    Pull(PullOptions),
    /// Build an image from a Dockerfile, in a VM of the project
    Build(Box<build::BuildOptions>),
    /// Import a root file system: tar file, docker archive, disk (raw or qcow2), OCI layout folder, or - for
    /// stdin
    Import {
        /// Import a package with its closure, or a NixOS system, instead of a file
        ///
        /// Takes a store path, a link such as `./result`, a `.nix` file, or a flake such as `nixpkgs#hello`
        /// or `.#nixosConfigurations.web`. Your own `nix` builds it, with your settings.
        #[arg(long, value_name = "PATH-OR-FLAKE", conflicts_with_all = ["source", "with_kernel"])]
        nix: Option<String>,
        /// Name of the image [default: derived from the file name]
        ///
        /// For example, `busybox.tar.gz` becomes `busybox`.
        #[arg(long)]
        name: Option<String>,
        /// Import its kernel too, and start VMs of the image with that
        ///
        /// This does the same as `blixard kernel import --from-image`. All projects can use a kernel, so it
        /// needs `--common`.
        #[arg(long, requires = "common")]
        with_kernel: bool,
        /// Let all projects use the image
        #[arg(long)]
        common: bool,
        /// Store it for the project only, which is the default
        #[arg(long, hide = true, conflicts_with_all = ["common", "with_kernel"])]
        private: bool,
        /// File, folder or -
        #[arg(required_unless_present = "nix")]
        source: Option<PathBuf>,
    },
    /// Copy an image to another cluster
    ///
    /// As after an import, the name then refers to this image there.
    Copy {
        /// Name
        image: String,
        /// Let all projects of that cluster use the image
        #[arg(long)]
        common: bool,
        #[command(flatten)]
        to: Destination,
    },
    /// Write images into an archive, which `docker load`, `podman load` and `image import` read
    Save(SaveOptions),
    /// List the common images and those of the project
    #[command(visible_alias = "list")]
    Ls {
        /// List only the images that all projects can use
        #[arg(long)]
        common: bool,
    },
    /// Give an image a further name
    Tag(TagOptions),
    /// Remove images
    Rm {
        /// Remove the common image, even if the project has its own with that name
        #[arg(long)]
        common: bool,
        /// Names
        #[arg(required = true, value_name = "IMAGE")]
        names: Vec<String>,
    },
    /// Remove the images that have no name and that nothing needs
    Prune(PruneOptions),
    /// Show all details of images as a JSON array
    Inspect {
        /// Names
        #[arg(required = true, value_name = "IMAGE")]
        names: Vec<String>,
    },
}

/// Commands of Docker that are commands of `image` here.
#[derive(Debug, Subcommand)]
pub enum DockerCommand {
    /// List images: image ls
    #[command(hide = true)]
    Images,
    /// Remove images: image rm
    #[command(hide = true)]
    Rmi {
        /// Names
        #[arg(required = true, value_name = "IMAGE")]
        names: Vec<String>,
    },
    /// Give an image a further name: image tag
    #[command(hide = true)]
    Tag(TagOptions),
    /// Write images into an archive: image save
    #[command(hide = true)]
    Save(SaveOptions),
    /// Import an archive of `docker save`: image import
    #[command(hide = true)]
    Load {
        /// Name of the image [default: derived from the file name]
        #[arg(long)]
        name: Option<String>,
        /// Let all projects use the image
        #[arg(long)]
        common: bool,
        /// Archive, or - for standard input
        #[arg(short, long, value_name = "FILE", default_value = "-")]
        input: PathBuf,
    },
}

impl From<DockerCommand> for ImageCommand {
    fn from(command: DockerCommand) -> Self {
        match command {
            DockerCommand::Images => Self::Ls { common: false },
            DockerCommand::Rmi { names } => Self::Rm { common: false, names },
            DockerCommand::Tag(options) => Self::Tag(options),
            DockerCommand::Save(options) => Self::Save(options),
            DockerCommand::Load { name, common, input } => Self::Import {
                nix: None,
                name,
                with_kernel: false,
                common,
                private: false,
                source: Some(input),
            },
        }
    }
}

/// Options of `image tag`.
#[derive(Debug, Args)]
pub struct TagOptions {
    /// Image
    pub source: String,
    /// Further name
    pub new: String,
}

/// Options of `image prune`.
#[derive(Debug, Args)]
pub struct PruneOptions {
    /// Remove them without asking
    ///
    /// Scripts need this option.
    #[arg(short, long)]
    pub force: bool,
    /// Only list them
    #[arg(long)]
    pub dry_run: bool,
    /// Remove only images of the project, even if you may change the common ones
    #[arg(long)]
    pub private: bool,
    /// Also remove images that have a name
    ///
    /// An imported or built image may exist nowhere else.
    #[arg(short, long)]
    pub all: bool,
}

/// `image`.
pub async fn image(context: &Context, command: ImageCommand) -> Result<u8, CliError> {
    match command {
        ImageCommand::Pull(options) => pull::pull(context, options).await,
        ImageCommand::Build(options) => build::build(context, *options).await,
        ImageCommand::Save(options) => save::save(context, options).await,
        ImageCommand::Import { nix: Some(wanted), name, common, .. } => {
            // The signal alone would leave the links that protect the closure.
            tokio::select! {
                biased;
                () = interrupted() => Ok(code::INTERRUPTED),
                done = import_from_nix(context, &wanted, name, common) => done,
            }
        }
        ImageCommand::Import { nix: None, name, with_kernel, common, source, private: _ } => {
            let source = source.unwrap_or_default();
            let name = name_or(name, upload::name_from(&source), &source.display().to_string())?;
            let upload = upload::open(&source).await?;
            import(context, owners(context, Action::ImageImport).await?, &name, with_kernel, common, upload)
                .await
        }
        ImageCommand::Copy { image, common, to } => {
            let copy = copies::image::copy(&Sites::open(context, &to).await?, &image, common, &to).await?;
            created(context.output, &copy, &copy.name)
        }
        ImageCommand::Ls { common } => {
            let mut images = context.client.list_images(&context.project).await?.items;
            images.retain(|image| !common || image.project == COMMON);
            show(context, &images)?;
            Ok(0)
        }
        ImageCommand::Tag(TagOptions { source, new }) => {
            let view =
                context.client.tag_image(&owner_of(context, &source, true).await?, &source, &new).await?;
            warn_if_hidden(context, &view).await;
            created(context.output, &view, &view.name)
        }
        ImageCommand::Prune(options) => prune(context, &options).await,
        ImageCommand::Rm { common, names } => {
            change_some(1, context.output, &names, async |name: String| {
                let owner = if common { COMMON.to_owned() } else { owner_of(context, &name, true).await? };
                context.client.delete_image(&owner, &name).await?;
                Ok(name)
            })
            .await
        }
        ImageCommand::Inspect { names } => {
            inspect_each(context.output, &names, async |name: String| {
                Ok(context.client.image(&context.project, &name, false).await?)
            })
            .await
        }
    }
}

async fn import_from_nix(
    context: &Context,
    wanted: &str,
    name: Option<String>,
    common: bool,
) -> Result<u8, CliError> {
    // A build can take long, so the name and the cluster are checked first.
    name.as_deref().map(check_name).transpose()?;
    let owners = owners(context, Action::ImageImport).await?;
    let image = nix::build(wanted, context.output.quiet).await?;
    let name = name_or(name, image.name(), wanted)?;
    if !image.has_command() {
        context.note("The package has no main program, so name one: blixard run IMAGE PROGRAM");
    }
    import(context, owners, &name, false, common, image.upload()).await
}

/// The checked name of a new image.
fn name_or(given: Option<String>, derived: Option<String>, source: &str) -> Result<String, CliError> {
    let name = given.or(derived).ok_or_else(|| CliError::Usage {
        message: format!("cannot derive an image name from {source:?}"),
        suggestion: "give one with --name".into(),
    })?;
    check_name(&name)?;
    Ok(name)
}

async fn import(
    context: &Context,
    owners: Owners,
    name: &str,
    with_kernel: bool,
    common: bool,
    upload: Upload,
) -> Result<u8, CliError> {
    let view = import_upload(context, owner(context, common), name, upload).await?;
    if owners == Owners::Both {
        warn_if_hidden(context, &view).await;
        note_if_hiding(context, &view).await;
    }
    // Before the kernel: the image can be used even if it has none.
    let code = created(context.output, &view, &view.name)?;
    if with_kernel {
        kernels::import_from(context, &view.name).await?;
    }
    Ok(code)
}

async fn prune(context: &Context, options: &PruneOptions) -> Result<u8, CliError> {
    let client = &context.client;
    let owners = if options.private { Owners::Project } else { owners(context, Action::ImagePrune).await? };
    let remove = async |dry_run: bool| -> Result<Vec<ImageView>, CliError> {
        let first = if owners == Owners::Project { context.project.borrowed() } else { COMMON };
        let mut images = client.prune_images(first, options.all, dry_run).await?.items;
        if owners == Owners::Both {
            // A policy may permit only the first.
            let own = unless(403, client.prune_images(&context.project, options.all, dry_run).await)?;
            images.extend(own.into_iter().flat_map(|page| page.items));
        }
        Ok(images)
    };
    if options.dry_run {
        show(context, &remove(true).await?)?;
        return Ok(0);
    }
    if !options.force {
        let unused = remove(true).await?;
        let names: Vec<&str> = unused.iter().map(|image| image.name.as_str()).collect();
        let question = match names.as_slice() {
            [] => {
                if owners != Owners::Project {
                    client.prune_layers().await?;
                }
                if context.output.progress() {
                    context.output.note(if options.all {
                        "There are no unused images."
                    } else {
                        "There are no unused images without a name. --all also removes those with one."
                    });
                }
                return lines(context.output, &[]).map(|()| 0);
            }
            [name] => format!("Remove the image {name}, which nothing needs?"),
            names if names.len() > ASKED_NAMES_MAX => {
                format!("Remove {} images that nothing needs (--dry-run lists them)?", names.len())
            }
            names => format!("Remove {} images that nothing needs ({})?", names.len(), names.join(", ")),
        };
        let all = if options.all { " --all" } else { "" };
        if !confirm(&question, &format!("blixard image prune --force{all}"))? {
            return Ok(0);
        }
    }
    let removed = remove(false).await?;
    lines(context.output, &removed.into_iter().map(|image| image.name).collect::<Vec<_>>())?;
    Ok(0)
}

fn show(context: &Context, images: &[ImageView]) -> Result<(), CliError> {
    list(context.output, images, |image| image.name.clone(), |wide| table(images, wide, now_ms()))
}

fn table(images: &[ImageView], wide: bool, now_ms: u64) -> String {
    let has_projects = images.iter().any(|image| image.project != COMMON);
    let mut columns = vec!["NAME", "DIGEST", "SIZE", "RUNS", "AGE", "SOURCE"];
    columns.extend(has_projects.then_some("PROJECT"));
    let mut table = Table::new(&columns);
    for image in images {
        let config = &image.config;
        let runs: Vec<&str> = config.entrypoint.iter().chain(&config.command).map(String::as_str).collect();
        let mut row = vec![
            image.name.clone(),
            short_digest(&image.digest, wide),
            show_bytes(image.size_bytes),
            runs.join(" ").chars().take(if wide { 200 } else { 40 }).collect(),
            show_age(now_ms.saturating_sub(image.created_at_ms)),
            image.source.as_ref().map(|source| show_source(source, wide)).unwrap_or_default(),
        ];
        row.extend(has_projects.then(|| image.project.to_string()));
        table.row(row);
    }
    table.render()
}

/// Name and digest in the registry, shortened as in Docker unless the table is wide.
fn show_source(source: &ImageSource, wide: bool) -> String {
    let reference = source.reference.split('@').next().unwrap_or_default();
    let short = reference.trim_prefix("docker.io/");
    let short = short.trim_prefix("library/");
    format!("{}@{}", if wide { reference } else { short }, short_digest(&source.digest, wide))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_shows_the_command_and_the_source_of_an_image() {
        let image = |value| serde_json::from_value::<ImageView>(value).unwrap();
        let images = [
            image(serde_json::json!({
                "name": "busybox", "digest": "sha256:0123456789abcdef0123", "size_bytes": 2_000_000,
                "fs": "erofs", "created_at_ms": 0,
                "config": { "entrypoint": ["/bin/sh"], "command": ["-c", "true"] }
            })),
            image(serde_json::json!({
                "name": "web", "digest": "sha256:1123456789abcdef0123", "size_bytes": 2_000_000,
                "fs": "erofs", "created_at_ms": 0, "config": {},
                "source": { "reference": "docker.io/library/nginx:latest", "digest": "sha256:2123456789abcdef0123" }
            })),
        ];
        assert_eq!(
            table(&images, false, 7_200_000),
            "NAME      DIGEST                SIZE      RUNS              AGE   SOURCE\n\
             busybox   sha256:0123456789ab   1.9 MiB   /bin/sh -c true   2h    -\n\
             web       sha256:1123456789ab   1.9 MiB   -                 2h    nginx:latest@sha256:2123456789ab\n"
        );
        let wide = table(&images, true, 7_200_000);
        assert!(wide.contains("docker.io/library/nginx:latest@sha256:2123456789abcdef0123\n"), "{wide}");
    }
}
