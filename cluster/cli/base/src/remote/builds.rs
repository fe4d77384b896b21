//! Runs builds in a builder of the project, and shows their progress.

use std::io::{self, Write};
use std::pin::Pin;
use std::task::{self, Poll};

use blixard_api::image::ImageView;
use blixard_build::dockerfile::{BYTES_MAX, Dockerfile};
use blixard_build::{Builder, CONTEXT, Recipe, Settings};
use tokio::io::AsyncWrite;

use super::context::Context;
use super::images;
use super::pull;
use crate::error::{CliError, code};
use crate::local::build_files::{self, BuildContext, BuildFiles};
use crate::local::upload::check_name;
use crate::output::progress::Progress;
use crate::output::screen::Screen;

/// Bytes from the end of a hidden output that are shown after a failure.
const HIDDEN_BYTES: usize = 16 << 10;

/// One image to build.
pub struct Build {
    files: BuildFiles,
    /// Absent while it is in an archive.
    dockerfile: Option<Dockerfile>,
    recipe: Recipe,
}

impl Build {
    /// Checks what is possible without a VM.
    pub fn new(files: BuildFiles, recipe: Recipe) -> Result<Self, CliError> {
        check(&recipe)?;
        let dockerfile = files.text.as_ref().map(|text| parse(&files.name, text, &recipe)).transpose()?;
        Ok(Self { files, dockerfile, recipe })
    }
}

/// Checks the names and labels of an image.
pub fn check(recipe: &Recipe) -> Result<(), CliError> {
    recipe.names.iter().try_for_each(|name| check_name(name))?;
    let is_wrong = |(key, value): &(&String, &String)| {
        key.is_empty() || key.contains(['=', '\n']) || value.contains('\n')
    };
    let Some((key, _)) = recipe.labels.iter().find(is_wrong) else { return Ok(()) };
    let message = format!("the label {key:?} needs a plain key, and a value in one line");
    Err(CliError::Usage { message, suggestion: "write it as KEY=VALUE".into() })
}

/// Reads a file of the context in the builder.
pub async fn read_file(builder: &Builder, name: &str) -> Result<String, CliError> {
    let (what, path) = (format!("read {name}"), format!("{CONTEXT}/{name}"));
    Ok(String::from_utf8_lossy_owned(builder.script(&what, "cat \"$1\"", &[&path], None, BYTES_MAX).await?))
}

/// Reads the Dockerfile with this name and text.
pub fn parse(name: &str, text: &str, recipe: &Recipe) -> Result<Dockerfile, CliError> {
    Dockerfile::parse(text, &recipe.args).map_err(|why| CliError::Vm {
        message: format!("{name}: {why}"),
        suggestion: "correct the Dockerfile".into(),
        code: code::ERROR,
    })
}

/// Builds the images one after the other. With `quiet`, their output appears only after a failure.
pub async fn run(
    context: &Context,
    settings: &Settings,
    builds: Vec<Build>,
    quiet: bool,
) -> Result<Vec<ImageView>, CliError> {
    pull::unless_known(context, &settings.image).await?;
    let mut log = Shown { screen: Screen::for_errors(false), hidden: quiet.then(Vec::new) };
    let work = async |builder: &Builder| in_builder(context, builder, builds, &mut log).await;
    let built = with_builder(context, settings, work).await;
    log.end(built.is_err());
    built
}

/// Does `work` with a new builder, and removes that. The cluster must have its image.
pub async fn with_builder<T>(
    context: &Context,
    settings: &Settings,
    work: impl AsyncFnOnce(&Builder) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let (builder, _) = Builder::create(&context.client, &context.project, &settings.spec(), false).await?;
    let built = builder.kept_alive(async {
        builder.ready(&Progress::start(context.output, "starting the builder")).await?;
        let (open, mut stream) = tokio::io::duplex(1);
        let work = async {
            let _until_done = open;
            work(&builder).await
        };
        tokio::join!(work, builder.run_until_end(&mut stream)).0
    });
    let built = Box::pin(built).await;
    if let Err(error) = builder.remove().await {
        context.note(&format!("Warning: the builder may stay for a minute: {error}"));
    }
    built
}

async fn in_builder(
    context: &Context,
    builder: &Builder,
    builds: Vec<Build>,
    log: &mut Shown,
) -> Result<Vec<ImageView>, CliError> {
    if !builder.has_cache() {
        context.note("Warning: this build has no cache: all are in use, or there is no room for one");
    }
    let mut images = vec![];
    for Build { files, dockerfile, mut recipe } in builds {
        let progress = Progress::start(context.output, "sending the context");
        builder.clear().await?;
        match files.context {
            BuildContext::Empty => {}
            BuildContext::Folder(path, rules) => {
                builder.add_files(&mut build_files::packed(path, rules)).await?
            }
            BuildContext::Archive(head) => builder.add_archive(&mut build_files::whole_input(head)).await?,
        }
        drop(progress);
        let dockerfile = match dockerfile {
            Some(dockerfile) => dockerfile,
            None => parse(&files.name, &read_file(builder, &files.name).await?, &recipe)?,
        };
        for image in dockerfile.images() {
            // Other users of the project can enter the builder, so it gets only what it needs.
            if recipe.pull || !images::is_own(context, &context.project, &image.name()).await {
                let found = pull::credentials(context, image).await;
                recipe.credentials.extend(found.map(|found| (image.registry.clone(), found)));
            }
        }
        images.extend(builder.build(&dockerfile, &recipe, log).await?);
    }
    Ok(images)
}

/// Writes the output of builds to standard error. A failure of that does not end a build.
struct Shown {
    screen: Screen,
    /// The end of the output, if that is not shown.
    hidden: Option<Vec<u8>>,
}

impl Shown {
    fn end(&mut self, has_failed: bool) {
        let hidden = self.hidden.take().filter(|_| has_failed).unwrap_or_default();
        io::stderr().write_all(&[self.screen.show(&hidden).as_slice(), self.screen.end()].concat()).ok();
    }
}

impl AsyncWrite for Shown {
    fn poll_write(self: Pin<&mut Self>, _: &mut task::Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        match &mut this.hidden {
            Some(hidden) => {
                hidden.extend(bytes);
                hidden.drain(..hidden.len().saturating_sub(HIDDEN_BYTES));
            }
            None => drop(io::stderr().write_all(&this.screen.show(bytes))),
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
