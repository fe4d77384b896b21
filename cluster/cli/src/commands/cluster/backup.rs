//! `cluster backup`: the backups of the cluster's state.

use blixard_api::endpoint;
use blixard_api::moment::show as moment;
use blixard_api::state_backup::{StateBackups, StateCopies};
use clap::Subcommand;

use crate::error::CliError;
use crate::output::progress::Progress;
use crate::output::{Output, Table, printable};
use crate::remote::context::Context;

/// `cluster backup …`
#[derive(Debug, Subcommand)]
pub enum StateBackupCommand {
    /// List the times to which the state can be restored, from this node and from the default target
    #[command(visible_alias = "list")]
    Ls,
    /// Back up the state now, on this node and in the default target
    ///
    /// The cluster also does this by itself. `blixard backup create` backs up the data of VMs.
    Create,
}

/// `cluster backup`.
pub async fn backup(context: &Context, command: StateBackupCommand) -> Result<u8, CliError> {
    let backups = match command {
        StateBackupCommand::Ls => context.client.call(endpoint::ListStateBackups.at([])).await?,
        StateBackupCommand::Create => {
            let progress = Progress::start(context.output, "backing up the cluster's state");
            let backups = context.client.call(endpoint::BackUpState.at([])).await?;
            progress.finish("backed up the cluster's state");
            backups
        }
    };
    show(context.output, &backups).map(|()| 0)
}

fn show(output: Output, backups: &StateBackups) -> Result<(), CliError> {
    if output.structured() {
        return output.value(backups);
    }
    let places =
        || std::iter::once(("node", &backups.local)).chain(backups.remote.iter().map(|it| ("target", it)));
    let mut table = Table::new(&["PLACE", "FROM", "UNTIL", "STATE"]);
    for (kind, StateCopies { name, periods, current, .. }) in places() {
        let place = format!("{kind} {name}");
        if periods.is_empty() {
            table.row(vec![place.clone(), String::new(), String::new(), "no backup yet".into()]);
        }
        for (period, later) in periods.iter().zip((0..periods.len()).rev()) {
            let state = match (later, current) {
                (0, true) => "up to date",
                (0, false) => "changed since",
                _ => "a gap follows",
            };
            table.row(vec![place.clone(), moment(period.from_ms), moment(period.until_ms), state.into()]);
        }
    }
    output.text(&table.render())?;
    for (kind, copies) in places() {
        if let Some(problem) = &copies.problem {
            output.note(&printable(&format!("warning: {kind} {}: {problem}", copies.name)));
        }
    }
    match (&backups.remote, &backups.cluster) {
        _ if output.quiet => {}
        (None, _) => {
            output.note("These backups are lost with their hosts. Add a target: blixard backup target add")
        }
        (Some(_), Some(id)) => output.note(&printable(&format!("Targets know this cluster as {id}."))),
        (Some(_), None) => {}
    }
    Ok(())
}
