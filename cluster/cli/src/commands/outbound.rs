//! `outbound`: where the VMs of a project may connect.

use blixard_api::endpoint;
use blixard_api::outbound::ProjectOutbound;
use clap::Subcommand;

use crate::error::CliError;
use crate::options::outbound::of_arguments;
use crate::remote::context::Context;

/// `outbound …`
#[derive(Debug, Subcommand)]
pub enum OutboundCommand {
    /// Show the rules of the project (--project), one in each line
    Show,
    /// Replace the rules of the project (--project), also for VMs that run
    ///
    /// Its VMs then connect only to these destinations and to other VMs. Their own rules cannot widen that.
    Set {
        /// Address, range or name, with or without a port; or `none`, or `all`
        ///
        /// Examples: `10.0.0.0/8`, `192.0.2.7:8000-8100`, `[2001:db8::1]:53/udp`, `example.com`,
        /// `*.example.com:443`.
        #[arg(required = true, value_name = "RULE", value_delimiter = ',')]
        rules: Vec<String>,
    },
}

/// `outbound`.
pub async fn outbound(context: &Context, command: OutboundCommand) -> Result<u8, CliError> {
    let outbound = match command {
        OutboundCommand::Show => context.client.call(endpoint::GetOutbound.at([&context.project])).await?,
        OutboundCommand::Set { rules } => {
            let wanted = ProjectOutbound { rules: of_arguments(&rules)? };
            context.client.call(endpoint::PutOutbound.at([&context.project]).json(&wanted)).await?
        }
    };
    match outbound.rules.as_deref() {
        _ if context.output.structured() => context.output.value(&outbound)?,
        None => context.output.line("all")?,
        Some([]) => context.output.line("none")?,
        Some(rules) => rules.iter().try_for_each(|rule| context.output.line(&rule.to_string()))?,
    }
    Ok(0)
}
