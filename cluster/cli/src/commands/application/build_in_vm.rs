//! Builds the images of compose services in a VM of the project.

use blixard_build::Recipe;
use blixard_manifest::build::{Secret, Section};
use blixard_manifest::wanted::{ComposeService, Wanted};
use blixard_workflow::plan::present::short;

use crate::error::CliError;
use crate::local::build_files::{self, BuildFiles};
use crate::options::builder::BuilderOptions;
use crate::remote::builds::{self, Build};
use crate::remote::context::Context;
use crate::units::parse_optional_env;

/// The options of a command for all of its builds.
#[derive(Debug, Default)]
pub struct Flags {
    /// The values of `--build-arg`.
    pub args: Vec<String>,
    pub no_cache: bool,
    pub pull: bool,
    pub quiet: bool,
    pub ssh: Option<String>,
}

impl Flags {
    /// The options for `docker compose build`.
    pub fn words(&self) -> Vec<String> {
        let flags = [("--no-cache", self.no_cache), ("--pull", self.pull), ("--quiet", self.quiet)];
        let mut words: Vec<String> = flags.into_iter().filter(|it| it.1).map(|it| it.0.to_owned()).collect();
        words.extend(self.args.iter().map(|value| format!("--build-arg={value}")));
        words.extend(self.ssh.iter().map(|value| format!("--ssh={value}")));
        words
    }
}

fn needs_docker(message: String) -> CliError {
    let suggestion =
        "leave it out, or install `docker compose` or `podman compose`, which then builds".into();
    CliError::Usage { message, suggestion }
}

/// Builds the images of these services with one builder. Returns their names.
pub async fn build(
    context: &Context,
    wanted: &Wanted,
    services: &[&ComposeService],
    flags: &Flags,
) -> Result<Vec<String>, CliError> {
    if flags.ssh.is_some() {
        return Err(needs_docker("a build in a VM has no --ssh".into()));
    }
    let all = services.iter().map(|service| one(wanted, service, flags)).collect::<Result<_, _>>()?;
    let settings = BuilderOptions::of_environment()?.settings();
    Box::pin(builds::run(context, &settings, all, flags.quiet)).await?;
    Ok(services.iter().map(|service| short(&service.spec.image)).collect())
}

fn one(wanted: &Wanted, service: &ComposeService, flags: &Flags) -> Result<Build, CliError> {
    let missing = || Err(format!("{} has no section `build`", service.name));
    let section = wanted.recipe.builds.get(&service.name).cloned().unwrap_or_else(missing);
    let Section { context, dockerfile, tags, args, labels, target, no_cache, pull, offline, secrets } =
        section.map_err(needs_docker)?;
    let mut recipe =
        Recipe { names: tags, args, labels, target, no_cache, pull, offline, ..Recipe::default() };
    for text in &flags.args {
        let (name, value) = parse_optional_env(text).map_err(|why| CliError::Usage {
            message: format!("--build-arg: {why}"),
            suggestion: "--build-arg NAME=VALUE".into(),
        })?;
        recipe.args.extend(value.map(|value| (name, value)));
    }
    let content = |(id, secret)| match secret {
        Secret::File(path) => build_files::secret(&path).map(|content| (id, content)),
        Secret::Value(text) => Ok((id, String::into_bytes(text))),
    };
    recipe.names.insert(0, short(&service.spec.image));
    recipe.no_cache |= flags.no_cache;
    recipe.pull |= flags.pull;
    recipe.secrets = secrets.into_iter().map(content).collect::<Result<_, _>>()?;
    Build::new(BuildFiles::find(&context, &dockerfile)?, recipe)
}
