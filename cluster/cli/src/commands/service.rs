//! `service`: one name, address and port for the healthy VMs with a label.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_api::attachments::Port;
use blixard_api::endpoint;
use blixard_api::service::{BackendState, CreateService, ServiceConfig, ServiceView, UpdateService};
use clap::{Args, Subcommand};

use crate::error::CliError;
use crate::output::results::{change_each, created, inspect_each, list};
use crate::output::{Table, ports};
use crate::remote::context::Context;
use crate::units;

/// `service …`
#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// Create a service for the VMs with some labels
    Create {
        /// Label that its VMs have; can be repeated, and then they have all
        #[arg(long, required = true, value_name = "KEY=VALUE", value_parser = units::parse_label)]
        selector: Vec<(String, String)>,
        #[command(flatten)]
        settings: ServiceSettings,
        /// Name
        name: String,
    },
    /// Change a service; each option replaces all its earlier values
    Update {
        /// Label that its VMs have; can be repeated, and then they have all
        #[arg(long, value_name = "KEY=VALUE", value_parser = units::parse_label)]
        selector: Vec<(String, String)>,
        #[command(flatten)]
        settings: ServiceSettings,
        /// Remove all values of a setting; can be repeated
        #[arg(long, value_name = "SETTING", value_parser = ["ports", "aliases", "labels"])]
        clear: Vec<String>,
        /// Name
        name: String,
    },
    /// List the services of the project
    #[command(visible_alias = "list")]
    Ls,
    /// Show all details of services and the state of their VMs as a JSON array
    Inspect {
        /// Names
        #[arg(required = true, value_name = "SERVICE")]
        names: Vec<String>,
    },
    /// Remove services; their VMs stay
    #[command(visible_alias = "remove")]
    Rm {
        /// Names
        #[arg(required = true, value_name = "SERVICE")]
        names: Vec<String>,
    },
}

/// Options of `service create` and `service update`.
#[derive(Debug, Args)]
pub struct ServiceSettings {
    /// Network of the service and its VMs; a new service is in `default`
    #[arg(long, value_name = "NAME")]
    network: Option<String>,
    /// Publish a port on every node, such as 8080:80; also -p; can be repeated
    #[arg(long, value_name = "PORT")]
    publish: Vec<Port>,
    /// Further name in the network; can be repeated
    #[arg(long, value_name = "NAME")]
    alias: Vec<String>,
    /// Label of the service itself; can be repeated
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = units::parse_label)]
    label: Vec<(String, String)>,
    /// Time for open requests before a VM is asked to stop; a new service has 2s
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration)]
    drain: Option<Duration>,
    /// Send connections only to the VMs in the client's zone, while one is healthy; a new service does
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    prefer_zone: Option<bool>,
}

impl ServiceSettings {
    fn change(self, selector: Vec<(String, String)>, clear: &[String]) -> Result<UpdateService, CliError> {
        let labels = BTreeMap::from_iter(selector.clone());
        if let Some((key, _)) = selector.iter().find(|(key, value)| labels.get(key) != Some(value)) {
            return Err(CliError::Usage {
                message: format!("--selector has two values for {key:?}, and no VM can have both"),
                suggestion: "give the VMs a common label, and select that".into(),
            });
        }
        let is_set = |name: &str, count: usize| count > 0 || clear.iter().any(|it| it == name);
        Ok(UpdateService {
            selector: (!labels.is_empty()).then_some(labels),
            network: self.network,
            ports: is_set("ports", self.publish.len()).then_some(self.publish),
            aliases: is_set("aliases", self.alias.len()).then_some(self.alias),
            labels: is_set("labels", self.label.len()).then(|| self.label.into_iter().collect()),
            drain_ms: self.drain.map(units::milliseconds),
            prefer_zone: self.prefer_zone,
            ..UpdateService::default()
        })
    }
}

/// `service`.
pub async fn service(context: &Context, command: ServiceCommand) -> Result<u8, CliError> {
    let (client, project) = (&context.client, context.project.borrowed());
    match command {
        ServiceCommand::Create { selector, settings, name } => {
            let spec = settings.change(selector, &[])?.applied_to(&ServiceConfig::default());
            let request = CreateService { name, spec, vm_ports: BTreeMap::new() };
            show(context, &client.call(endpoint::CreateService.at([project]).json(&request)).await?)
        }
        ServiceCommand::Update { selector, settings, clear, name } => {
            let update = settings.change(selector, &clear)?;
            if update == UpdateService::default() {
                return Err(CliError::Usage {
                    message: "no option says what to change".into(),
                    suggestion: "blixard service update --help".into(),
                });
            }
            show(context, &client.call(endpoint::UpdateService.at((project, &name)).json(&update)).await?)
        }
        ServiceCommand::Ls => {
            let all = client.call(endpoint::ListServices.at([project])).await?.items;
            list(context.output, &all, |service| service.name.clone(), |wide| table(&all, wide))?;
            Ok(0)
        }
        ServiceCommand::Inspect { names } => {
            let get = async |name: String| Ok(client.call(endpoint::GetService.at((project, &name))).await?);
            inspect_each(context.output, &names, get).await
        }
        ServiceCommand::Rm { names } => {
            let remove = async |name: String| {
                client.call(endpoint::DeleteService.at((project, &name)).unread()).await?;
                Ok(name)
            };
            change_each(context.output, &names, remove).await
        }
    }
}

fn show(context: &Context, view: &ServiceView) -> Result<u8, CliError> {
    if view.backends.is_empty() {
        let (network, selector) = (&view.spec.network, selector(view));
        context
            .note(&format!("No VM of the network {network} has {selector} yet, so connections are refused."));
    }
    created(context.output, view, &view.name)
}

fn selector(view: &ServiceView) -> String {
    units::show_labels(&Vec::from_iter(view.spec.selector.clone())).join(" ")
}

fn table(services: &[ServiceView], wide: bool) -> String {
    let mut table = Table::new(&["NAME", "NETWORK", "ADDRESS", "SERVING", "PORTS", "SELECTOR"]);
    for service in services {
        let addresses = service.addresses.iter().filter(|address| wide || address.is_ipv4());
        let serving = service.backends.iter().filter(|backend| backend.state == BackendState::Serving);
        table.row(vec![
            service.name.clone(),
            service.spec.network.clone(),
            addresses.map(ToString::to_string).collect::<Vec<_>>().join(","),
            format!("{}/{}", serving.count(), service.backends.len()),
            ports::show(&service.spec.ports),
            selector(service),
        ]);
    }
    table.render()
}
