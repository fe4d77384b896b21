//! `compose run`: one more VM with the configuration of a service. It is a service of its own, so rollouts do
//! not take it for a replica.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::slice::from_ref;

use blixard_api::application_spec::ONE_OFF;
use blixard_api::attachments::Port;
use blixard_api::placement::Restart;
use blixard_api::rollout::{Goal, RolloutOptions};
use blixard_api::vm::Stdio;
use blixard_api::{client, docker_names, endpoint};
use blixard_manifest::load::load;
use blixard_manifest::local::env_file;
use blixard_manifest::names::plain;
use blixard_manifest::wanted::{ComposeService, Wanted};
use blixard_workflow::error::unless;
use clap::Args;
use serde_json::{Map, json};

use super::guests::CommandOptions;
use super::images::{self, ImageOptions};
use super::power::{await_dependencies, order};
use super::project::{Files, PRUNE, Project, no_service};
use super::up;
use crate::commands::application::apply::{deploy, warn};
use crate::commands::run::{Foreground, attend, removal};
use crate::error::{CliError, code};
use crate::options::wait::StartWait;
use crate::output::results::created;
use crate::output::{Format, Output};
use crate::remote::context::Context;
use crate::remote::lifecycle::started;
use crate::units;

/// Characters of application and service in the name of the VM. The whole name has at most 63.
const PREFIX_MAX: usize = 46;

/// Options of `compose run`.
#[derive(Debug, Args)]
pub struct RunOptions {
    /// Remove the VM and its disk when it has ended
    #[arg(long)]
    rm: bool,
    /// Name of the VM [default: APPLICATION-SERVICE-run-NUMBER]
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    how: CommandOptions,
    /// File with environment variables, one NAME=VALUE in each line; -e wins
    #[arg(long, value_name = "FILE")]
    env_from_file: Vec<PathBuf>,
    /// Entry point, instead of that of the service; it is split into words
    #[arg(long, value_name = "LINE", value_parser = parse_words)]
    entrypoint: Option<Words>,
    /// Label
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = units::parse_label)]
    label: Vec<(String, String)>,
    /// Volume or folder, as in the file: NAME:/PATH or ./FOLDER:/PATH
    #[arg(short, long, value_name = "FROM:/PATH")]
    volume: Vec<String>,
    /// Publish a port, also as -p HOST:VM
    #[arg(long, value_name = "PORT")]
    publish: Vec<Port>,
    /// Publish the ports of the service
    #[arg(short = 'P', long, conflicts_with = "publish")]
    service_ports: bool,
    /// Let other VMs find this one by the names of the service
    #[arg(long)]
    use_aliases: bool,
    /// Capability to add
    #[arg(long, value_name = "NAME")]
    cap_add: Vec<String>,
    /// Capability to drop
    #[arg(long, value_name = "NAME")]
    cap_drop: Vec<String>,
    /// Do not start the services that this one depends on
    #[arg(long)]
    no_deps: bool,
    /// Remove VMs of services that are no longer in the file, and ended VMs of `compose run`
    #[arg(long)]
    remove_orphans: bool,
    #[command(flatten)]
    images: ImageOptions,
    /// Name of the service, and a command with arguments instead of its own
    // As one argument, so that options after the service belong to the command.
    #[arg(required = true, num_args = 1.., trailing_var_arg = true, value_names = ["SERVICE", "COMMAND"])]
    words: Vec<String>,
}

/// Clap would take a plain `Vec` for a repeated option.
type Words = Vec<String>;

fn parse_words(text: &str) -> Result<Words, &'static str> {
    shlex::split(text).ok_or("a quote has no end")
}

/// `compose run`.
pub async fn run(context: &Context, files: &Files, options: RunOptions) -> Result<u8, CliError> {
    let origin = options.words.first().cloned().unwrap_or_default();
    let mut project = read(files, &origin, &options)?;
    let variables = variables(&project, &options)?;
    let name = free_name(context, &project.wanted.name, &origin, options.name.as_deref()).await?;
    let output = Output { format: Format::Notes, ..context.output };
    let aside = &Context { client: context.client.clone(), project: context.project.clone(), output };
    warn(aside, &project.wanted);
    project.wanted.warnings.clear();
    images::provide(aside, &mut project, &options.images).await?;

    let waits = order(&project.wanted);
    let mut others = project.wanted;
    // It comes after all that it depends on.
    let mut service =
        others.services.pop().ok_or_else(|| no_service(format!("there is no service {origin:?}")))?;
    others.inactive.extend([service.as_inactive()]);
    adapt(&mut service, &name, &options);
    service.spec.env.extend(variables);
    // The delay also lets a detached command see that its VM has started.
    service.spec.auto_remove = options.rm.then_some(removal::ATTACHED);
    if !others.services.is_empty() || options.remove_orphans {
        let rollout = RolloutOptions { prune: options.remove_orphans, ..RolloutOptions::default() };
        Box::pin(up::start(aside, &others, rollout)).await?;
        await_dependencies(context, &waits, &origin, |_| true).await?;
    }

    others.inactive.extend(others.services.iter().map(|other| other.as_inactive()));
    let alone = Wanted { services: vec![service], ..others };
    Box::pin(deploy(aside, &alone, Goal::Apply, RolloutOptions::default(), PRUNE)).await?;
    let vm = context.client.call(endpoint::GetVm.at((&context.project, &name))).await?;
    if options.how.detach {
        started(context, context.vm(&name), StartWait::Ready, None).await?;
        return created(context.output, &vm, &name);
    }
    let RunOptions { how, rm, .. } = options;
    attend(context, Foreground { tty: how.has_terminal(), interactive: how.interactive, raw: false, rm }, &vm)
        .await
}

/// The service and those that it needs.
fn read(files: &Files, origin: &String, options: &RunOptions) -> Result<Project, CliError> {
    let named = from_ref(origin);
    let mut project = files.read(named)?;
    project.wanted.check_names(named).map_err(no_service)?;
    if [&options.volume, &options.cap_add, &options.cap_drop].iter().any(|list| !list.is_empty()) {
        let mut choice = files.choice(named);
        choice.extra = Some(as_document(&project, origin, options)?);
        project = load(&files.file, &choice)?.into();
    }
    project.select(named, !options.no_deps)?;
    project.complete()?;
    Ok(project)
}

/// The options that are merged with the service like a further compose file.
fn as_document(project: &Project, origin: &str, options: &RunOptions) -> Result<String, CliError> {
    let model = project.model.as_ref().ok_or_else(|| CliError::Usage {
        message: "-v, --cap-add and --cap-drop need a compose file".into(),
        suggestion: "blixard run".into(),
    })?;
    let (mut mounts, mut volumes) = (vec![], Map::new());
    for text in &options.volume {
        let Some((from, rest)) = text.split_once(':').filter(|_| !text.starts_with(['/', '~'])) else {
            mounts.push(text.clone());
            continue;
        };
        if from.starts_with('.') {
            // The path starts from the current folder, and not from that of the file.
            let from =
                std::path::absolute(from).map_err(|e| CliError::local(format!("cannot find {from}"), e))?;
            mounts.push(format!("{}:{rest}", from.display()));
            continue;
        }
        if model.document.get("volumes").and_then(|declared| declared.get(from)).is_none() {
            volumes.insert(from.to_owned(), json!({ "name": from }));
        }
        mounts.push(text.clone());
    }
    let service = json!({ "volumes": mounts, "cap_add": options.cap_add, "cap_drop": options.cap_drop });
    Ok(json!({ "services": { origin: service }, "volumes": volumes }).to_string().replace('$', "$$"))
}

/// The variables of the options. As in Docker, a bare name may be in `.env`, and the first file wins.
fn variables(project: &Project, options: &RunOptions) -> Result<BTreeMap<String, String>, CliError> {
    let (mut all, model) = (BTreeMap::new(), project.model.as_ref());
    for (name, value) in &options.how.env {
        let value = value.as_ref().or_else(|| model?.inputs.variables.get(name));
        all.extend(value.map(|value| (name.clone(), value.clone())));
    }
    for path in &options.env_from_file {
        let found = model.map_or_else(|| env_file::read(path), |model| model.env_file(path, &all))?;
        all = found.into_iter().chain(all).collect();
    }
    Ok(all)
}

/// The name of the VM. A rollout would change a VM that has this name already.
async fn free_name(
    context: &Context,
    application: &str,
    origin: &str,
    given: Option<&str>,
) -> Result<String, CliError> {
    let Some(name) = given else {
        let prefix: String = plain(&format!("{application}-{origin}")).chars().take(PREFIX_MAX).collect();
        return Ok(format!("{prefix}-run-{:012x}", client::random()? & 0xffff_ffff_ffff));
    };
    docker_names::check(name).map_err(|form| CliError::Usage {
        message: format!("--name {name:?}: {form}"),
        suggestion: format!("--name {}", plain(name)),
    })?;
    if unless(404, context.client.call(endpoint::GetVm.at((&context.project, name))).await)?
        .is_some_and(|vm| vm.name == name)
    {
        return Err(CliError::Vm {
            message: format!("a VM with the name {name:?} exists already"),
            suggestion: format!("another --name; or blixard rm {name}"),
            code: code::CONFLICT,
        });
    }
    Ok(name.to_owned())
}

/// Turns a service of the file into that of the one VM.
fn adapt(service: &mut ComposeService, name: &str, options: &RunOptions) {
    if let Some(single) = &mut service.single_network {
        if !options.service_ports {
            single.ports.clone_from(&options.publish);
        }
        if !options.use_aliases {
            single.nic.aliases.clear();
        }
        single.nic.address = None;
    }
    let (service, how) = (&mut service.base, &options.how);
    let (spec, attachments) = (&mut service.spec, &mut service.attachments);
    spec.labels.extend(options.label.iter().cloned());
    // No service of a compose file has a colon in its name.
    spec.labels.insert(ONE_OFF.into(), std::mem::replace(&mut service.name, format!("run:{name}")));
    (service.vms, service.series, service.after) = (vec![name.to_owned()], None, vec![]);
    service.balancer = None;

    let command = options.words.get(1..).unwrap_or_default();
    if !command.is_empty() || options.entrypoint.is_some() {
        spec.command = Some(command.to_vec());
    }
    spec.entrypoint = options.entrypoint.clone().or(spec.entrypoint.take());
    spec.user = how.user.clone().or(spec.user.take());
    spec.cwd = how.workdir.clone().or(spec.cwd.take());
    spec.restart = Restart::default();
    spec.stdio = match (how.has_terminal(), how.detach, how.interactive) {
        (true, ..) => Stdio::Console,
        (_, true, _) => Stdio::Recorded,
        (.., true) => Stdio::Connected,
        _ => Stdio::Followed,
    };
    if !options.service_ports {
        attachments.ports.clone_from(&options.publish);
    }
    if !options.use_aliases {
        attachments.forget_identity();
    }
}
