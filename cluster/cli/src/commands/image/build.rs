//! `build` and `builder`: images from Dockerfiles, and the cache of their layers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use blixard_api::endpoint;
use blixard_api::platform::amd64_level;
use blixard_build::{Recipe, cache};
use blixard_manifest::build::Place;
use clap::{Args, Subcommand};

use crate::error::CliError;
use crate::local::build_files::{self, BuildFiles};
use crate::options::builder::BuilderOptions;
use crate::output::results::{change_each, lines};
use crate::output::terminal::confirm;
use crate::remote::builds::{self, Build};
use crate::remote::context::Context;
use crate::units::{Variable, parse_optional_env};

/// Options of `build`.
#[derive(Debug, Args)]
pub struct BuildOptions {
    /// Name of the image in the project; can be repeated [default: build:ID]
    #[arg(short, long = "tag", value_name = "NAME")]
    tags: Vec<String>,
    /// Dockerfile, or - for standard input [default: CONTEXT/Dockerfile]
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Value of an ARG; a NAME alone takes it from your environment
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_optional_env)]
    build_arg: Vec<Variable>,
    /// Stage to build [default: the last one]
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    /// Use no results of earlier builds
    #[arg(long)]
    no_cache: bool,
    /// Ask the registries for newer base images
    ///
    /// Images that were built or imported still come from the cluster.
    #[arg(long)]
    pull: bool,
    /// Label of the image
    #[arg(long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Secret for RUN --mount=type=secret: id=ID,src=FILE or id=ID,env=VARIABLE
    #[arg(long, value_name = "SECRET")]
    secret: Vec<String>,
    /// Entry of /etc/hosts for RUN
    #[arg(long, value_name = "NAME:ADDRESS", value_parser = parse_host)]
    add_host: Vec<String>,
    /// Network of RUN; default and host both mean that of the builder
    #[arg(long, value_name = "MODE", default_value = "default", value_parser = ["default", "host", "none"])]
    network: String,
    /// Platform of the image; only linux/amd64 is possible
    #[arg(long = "platform", value_name = "PLATFORM", value_parser = parse_platform)]
    _platform: Option<String>,
    /// Form of the progress; auto is plain
    #[arg(long, value_name = "FORM", default_value = "auto", value_parser = ["auto", "plain", "quiet"])]
    progress: String,
    /// Has no effect: the image is always stored, and nothing else stays
    #[arg(long = "load", aliases = ["rm", "force-rm"], hide = true, action = clap::ArgAction::Count)]
    _load: u8,
    /// Folder whose files the build can copy; or - for a tar archive or a Dockerfile on standard input
    #[arg(value_name = "CONTEXT")]
    folder: PathBuf,
    #[command(flatten)]
    builder: BuilderOptions,
}

/// Commands of `builder`.
#[derive(Debug, Subcommand)]
pub enum BuilderCommand {
    /// Delete the project's caches of builds, except those that a build is using
    Prune {
        /// Delete them without asking
        #[arg(short, long)]
        force: bool,
        /// Docker needs this to delete all of a cache.
        #[arg(short, long, hide = true)]
        all: bool,
    },
}

fn parse_host(text: &str) -> Result<String, &'static str> {
    let entry = |(name, address): (&str, &str)| {
        let address: IpAddr = address.trim_matches(['[', ']']).parse().ok()?;
        (!name.is_empty()).then(|| format!("{name}:{address}"))
    };
    text.split_once([':', '=']).and_then(entry).ok_or("expected a name and an IP address, as in db:192.0.2.7")
}

fn parse_platform(text: &str) -> Result<String, &'static str> {
    (amd64_level(text) == Some(1)).then(|| text.to_owned()).ok_or("only linux/amd64 is possible")
}

/// The id and the content of a `--secret`.
fn read_secret(text: &str) -> Result<(String, Vec<u8>), CliError> {
    let wrong = |why: String| CliError::Usage {
        message: format!("--secret {text}: {why}"),
        suggestion: "--secret id=ID,src=FILE or --secret id=ID,env=VARIABLE".into(),
    };
    let mut fields = BTreeMap::new();
    for field in text.split(',') {
        match field.split_once('=') {
            Some((key @ ("id" | "src" | "env"), value) | (key @ "type", value @ ("file" | "env"))) => {
                fields.insert(key, value)
            }
            Some(("source", value)) => fields.insert("src", value),
            _ => return Err(wrong(format!("{field:?} is not known"))),
        };
    }
    let field = |key: &str| fields.get(key).copied();
    let id = field("id").filter(|id| !id.is_empty()).ok_or_else(|| wrong("the id is missing".into()))?;
    let variable = match field("type") {
        Some("env") => field("env").or(field("src")).or(Some(id)),
        Some(_) => None,
        None => {
            field("env").or(Some(id).filter(|id| field("src").is_none() && std::env::var_os(id).is_some()))
        }
    };
    let content = match variable {
        Some(name) => std::env::var_os(name).ok_or_else(|| wrong(format!("{name} is not set")))?.into_vec(),
        None => build_files::secret(Path::new(field("src").unwrap_or(id)))?,
    };
    Ok((id.to_owned(), content))
}

/// `build`.
pub async fn build(context: &Context, options: BuildOptions) -> Result<u8, CliError> {
    if options.network == "none" && !options.add_host.is_empty() {
        // Buildah would ignore the entries.
        let message = "--add-host is not possible with --network none".into();
        return Err(CliError::Usage { message, suggestion: "leave out one of them".into() });
    }
    let label = |text: &String| {
        let (key, value) = text.split_once('=').unwrap_or((text, ""));
        (key.to_owned(), value.to_owned())
    };
    let recipe = Recipe {
        names: options.tags,
        args: options.build_arg.into_iter().filter_map(|(name, value)| Some((name, value?))).collect(),
        labels: options.label.iter().map(label).collect(),
        target: options.target.filter(|stage| !stage.is_empty()),
        no_cache: options.no_cache,
        pull: options.pull,
        offline: options.network == "none",
        hosts: options.add_host,
        secrets: options.secret.iter().map(|text| read_secret(text)).collect::<Result<_, _>>()?,
        credentials: BTreeMap::new(),
    };
    let files = BuildFiles::find(&options.folder, &options.file.map_or(Place::Usual, Place::File))?;
    let quiet = context.output.quiet || options.progress == "quiet";
    let all = vec![Build::new(files, recipe)?];
    let mut images = Box::pin(builds::run(context, &options.builder.settings(), all, quiet)).await?;
    if context.output.quiet {
        // Scripts pass this output to `run`.
        images.truncate(1);
    }
    match images.first().filter(|_| context.output.structured()) {
        Some(image) => context.output.value(image)?,
        None => lines(context.output, &images.into_iter().map(|image| image.name).collect::<Vec<_>>())?,
    }
    Ok(0)
}

/// `builder`.
pub async fn builder(context: &Context, command: BuilderCommand) -> Result<u8, CliError> {
    let BuilderCommand::Prune { force, .. } = command;
    let mut names = vec![];
    for volume in cache::list(&context.client, &context.project).await? {
        match volume.used_by.first() {
            Some(user) => context.note(&format!("{} stays, because {} uses it", volume.name, user.vm)),
            None => names.push(volume.name),
        }
    }
    let question = format!("Delete the caches of builds ({})?", names.join(", "));
    if !names.is_empty() && !force && !confirm(&question, "blixard builder prune --force")? {
        return Ok(0);
    }
    change_each(context.output, &names, async |name: String| {
        context.client.call(endpoint::DeleteVolume.at((&context.project, &name)).unread()).await?;
        Ok(name)
    })
    .await
}
