//! `compose ps`, `ls`, `images` and `version`. With `--format` they use Docker's names for fields and states.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::application::APP_LABEL;
use blixard_api::application_spec::ONE_OFF;
use blixard_api::endpoint;
use blixard_api::moment;
use blixard_api::vm::{Desired, Phase, VmView};
use blixard_workflow::survey;
use clap::Args;
use serde_json::{Value, json};

use super::project::{Project, ServiceArgs, origin_of};
use super::rows::Rows;
use crate::error::CliError;
use crate::exit::{ended, exit_code};
use crate::output::results::{lines, list, short_digest};
use crate::output::{Format, Output, Table, ports};
use crate::remote::context::Context;
use crate::units::{now_ms, show_age, show_bytes};

const STATES: [&str; 8] =
    ["created", "running", "paused", "restarting", "removing", "exited", "dead", "unknown"];
const FIELDS: [(&str, &str); 13] = [
    ("ID", "ID"),
    ("Name", "NAME"),
    ("Names", "NAMES"),
    ("Project", "PROJECT"),
    ("Service", "SERVICE"),
    ("Image", "IMAGE"),
    ("CreatedAt", "CREATED AT"),
    ("State", "STATE"),
    ("Status", "STATUS"),
    ("Health", "HEALTH"),
    ("ExitCode", "EXIT CODE"),
    ("Ports", "PORTS"),
    ("Publishers", "PUBLISHERS"),
];

/// Options of `compose ps`.
#[derive(Debug, Args)]
pub struct PsOptions {
    /// Include stopped VMs, and those of `compose run`
    #[arg(short, long)]
    all: bool,
    /// Print only the names of the services
    #[arg(long = "services")]
    only_services: bool,
    /// Show only VMs in this state
    #[arg(long, value_name = "STATE", value_parser = STATES)]
    status: Vec<String>,
    /// The same as --status
    #[arg(long, value_name = "status=STATE", value_parser = parse_status)]
    filter: Vec<String>,
    /// table, json for one object per line, or a template such as 'table {{.Service}}\t{{.State}}'
    #[arg(long, value_name = "FORM", default_value = "table")]
    format: String,
    #[command(flatten)]
    pub named: ServiceArgs,
}

/// Options of `compose ls`.
#[derive(Debug, Args)]
pub struct ListOptions {
    /// Include stopped VMs
    #[arg(short, long)]
    all: bool,
    /// The same as -o
    #[arg(long, value_name = "FORM")]
    format: Option<Format>,
}

/// Options of `compose images`.
#[derive(Debug, Args)]
pub struct ImagesOptions {
    /// The same as -o
    #[arg(long, value_name = "FORM")]
    format: Option<Format>,
    #[command(flatten)]
    pub named: ServiceArgs,
}

/// Options of `compose version`.
#[derive(Debug, Args)]
pub struct VersionOptions {
    /// Print only the number
    #[arg(long)]
    short: bool,
    /// Output format
    #[arg(short, long, value_name = "FORM", default_value = "pretty", value_parser = ["pretty", "json"])]
    format: String,
}

fn parse_status(text: &str) -> Result<String, String> {
    let state = text.strip_prefix("status=").filter(|state| STATES.contains(state));
    state.map(str::to_owned).ok_or_else(|| format!("expected status= and one of {}", STATES.join(", ")))
}

fn state(vm: &VmView) -> &'static str {
    match vm.phase {
        _ if vm.unknown.is_some() => "unknown",
        _ if vm.desired == Desired::Gone => "removing",
        _ if vm.is_unstarted() => "created",
        Phase::Stopped | Phase::Failed => "exited",
        Phase::Running | Phase::Stopping => "running",
        Phase::Paused | Phase::Suspended => "paused",
        _ if vm.start > 1 => "restarting",
        _ => "created",
    }
}

/// `compose ps`.
pub fn ps(context: &Context, project: &Project, options: &PsOptions) -> Result<u8, CliError> {
    let (output, named) = (context.output, &options.named.services);
    let states: Vec<&str> = options.status.iter().chain(&options.filter).map(String::as_str).collect();
    let is_shown = |vm: &&VmView| match states.as_slice() {
        [] => options.all || (vm.phase != Phase::Stopped && !vm.spec.labels.contains_key(ONE_OFF)),
        states => states.contains(&state(vm)),
    };
    let vms = if named.is_empty() { project.vms.iter().collect() } else { project.with_one_offs(named) };
    let mut vms: Vec<VmView> = vms.into_iter().filter(is_shown).cloned().collect();
    vms.sort_by(|one, other| one.name.cmp(&other.name));
    let rows = Rows { fields: FIELDS, rows: vms.iter().map(|vm| row(&project.wanted.name, vm)).collect() };
    if options.only_services {
        let services: BTreeSet<String> = vms.iter().map(|vm| origin_of(vm).to_owned()).collect();
        lines(output, &Vec::from_iter(services))?;
    } else if options.format == "table" || output.quiet {
        crate::commands::ps::show(context, &vms, false)?;
    } else if matches!(options.format.as_str(), "json" | "{{json .}}") {
        rows.objects().iter().try_for_each(|object| output.event(object))?;
    } else {
        rows.print(output, &options.format)?;
    }
    Ok(0)
}

/// The values of [`FIELDS`].
fn row(application: &str, vm: &VmView) -> [Value; 13] {
    let code = if state(vm) == "exited" { exit_code(vm).unwrap_or_else(|error| error.code()) } else { 0 };
    let health = vm.health.as_ref().map(|health| health.state.to_string()).unwrap_or_default();
    let age = |since: Option<u64>| show_age(now_ms().saturating_sub(since.unwrap_or(vm.created_at_ms)));
    let status = match state(vm) {
        "running" if health.is_empty() => format!("Up {}", age(vm.started_at_ms)),
        "running" => format!("Up {} ({health})", age(vm.started_at_ms)),
        "exited" => format!("Exited ({code}) {} ago", age(vm.ended_at_ms)),
        other => vm.unknown.as_ref().map_or_else(|| other.to_owned(), ToString::to_string),
    };
    let publishers = vm.attachments.ports.iter().flat_map(|port| {
        let address = port.address.map_or_else(|| "0.0.0.0".to_owned(), |address| address.to_string());
        (port.vm..=port.last_vm()).zip(port.host..=port.last_host()).map(move |(target, published)| {
            let protocol = port.protocol.to_string();
            json!({ "URL": address, "TargetPort": target, "PublishedPort": published, "Protocol": protocol })
        })
    });
    [
        json!(vm.id),
        json!(vm.name),
        json!(vm.name),
        json!(application),
        json!(origin_of(vm)),
        json!(vm.present_spec().image),
        json!(moment::show(vm.created_at_ms)),
        json!(state(vm)),
        json!(status),
        json!(health),
        json!(code),
        json!(ports::show(&vm.attachments.ports)),
        publishers.collect(),
    ]
}

fn with_format(context: &Context, format: Option<Format>) -> Output {
    Output { format: format.unwrap_or(context.output.format), ..context.output }
}

fn text(object: &Value, field: &str) -> String {
    object.get(field).and_then(Value::as_str).unwrap_or_default().to_owned()
}

/// `compose ls`.
pub async fn applications(context: &Context, options: &ListOptions) -> Result<u8, CliError> {
    let vms = context.client.call(endpoint::ListVms.at([&context.project])).await?.items;
    let mut counts = BTreeMap::<&String, BTreeMap<&str, usize>>::new();
    for vm in vms.iter().filter(|vm| options.all || !ended(vm)) {
        if let Some(name) = vm.spec.labels.get(APP_LABEL) {
            *counts.entry(name).or_default().entry(state(vm)).or_default() += 1;
        }
    }
    let (mut objects, mut table) = (vec![], Table::new(&["NAME", "STATUS"]));
    for (name, states) in counts {
        let status =
            Vec::from_iter(states.iter().map(|(state, count)| format!("{state}({count})"))).join(", ");
        objects.push(json!({ "Name": name, "Status": status }));
        table.row(vec![name.clone(), status]);
    }
    list(with_format(context, options.format), &objects, |it| text(it, "Name"), |_| table.render())?;
    Ok(0)
}

/// `compose images`.
pub async fn images(context: &Context, project: &Project, options: &ImagesOptions) -> Result<u8, CliError> {
    let output = with_format(context, options.format);
    let images = survey::images(&context.client, &context.project).await?;
    let (mut objects, mut table) = (vec![], Table::new(&["VM", "REPOSITORY", "TAG", "DIGEST", "SIZE"]));
    let mut vms = project.with_one_offs(&options.named.services);
    let mut seen = BTreeSet::new();
    vms.retain(|vm| !output.names_only() || seen.insert(vm.image_digest.clone()));
    for vm in vms {
        let (name, spec) = (&vm.name, vm.present_spec());
        let digest = vm.running.as_ref().map_or(&vm.image_digest, |running| &running.image_digest);
        let (image, usual) =
            spec.image.split_once('@').map_or((spec.image.as_str(), "latest"), |it| (it.0, ""));
        let (repository, tag) =
            image.rsplit_once(':').filter(|it| !it.1.contains('/')).unwrap_or((image, usual));
        let size = images.with_digest(digest).map(|image| image.size_bytes);
        objects.push(json!({
            "ID": digest, "ContainerName": name, "Repository": repository, "Tag": tag, "Size": size,
        }));
        let (digest, size) = (short_digest(digest, output.wide()), size.map(show_bytes).unwrap_or_default());
        table.row(vec![name.clone(), repository.into(), tag.into(), digest, size]);
    }
    list(output, &objects, |it| text(it, "ID"), |_| table.render())?;
    Ok(0)
}

/// `compose version`.
pub fn version(context: &Context, options: &VersionOptions) -> Result<u8, CliError> {
    let version = env!("CARGO_PKG_VERSION");
    if options.short {
        context.output.line(version)?;
    } else if options.format == "json" || context.output.structured() {
        context.output.event(&json!({ "version": version }))?;
    } else {
        context.output.line(&format!("Blixard Compose version {version}"))?;
    }
    Ok(0)
}
