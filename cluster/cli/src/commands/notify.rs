//! `notify`: the webhooks and mail addresses that the cluster tells about problems.

use std::path::{Path, PathBuf};

use blixard_api::endpoint;
use blixard_api::notify::{NotifierKind, NotifierView, PutNotifier};
use clap::{Args, Subcommand, ValueEnum};

use crate::error::CliError;
use crate::options::backup_place::read;
use crate::output::Table;
use crate::output::results::{change_each, created, list};
use crate::remote::context::Context;
use crate::units::{now_ms, show_age};

/// `notify …`
#[derive(Debug, Subcommand)]
pub enum NotifyCommand {
    /// Add a webhook or a mail server, or replace its settings
    ///
    /// It is told when a problem begins and when it ends, such as a lost host or a failed backup.
    Add(Box<AddOptions>),
    /// List notifiers
    #[command(visible_alias = "list")]
    Ls,
    /// Send a test message
    Test(Names),
    /// Remove notifiers
    #[command(visible_alias = "remove")]
    Rm(Names),
}

/// Some notifiers.
#[derive(Debug, Args)]
pub struct Names {
    /// Names
    #[arg(required = true, value_name = "NOTIFIER")]
    pub names: Vec<String>,
}

/// Options of `notify add`.
#[derive(Debug, Args)]
pub struct AddOptions {
    /// Name
    pub name: String,
    /// URL of the webhook or the mail server; `-` reads it from standard input
    ///
    /// Mail takes `smtp://USER:PASSWORD@HOST` with STARTTLS, `smtps://` with TLS, or `smtp+plain://`. The
    /// cluster stores the URL encrypted, and shows only its server.
    pub url: String,
    /// What a webhook gets [default: slack for hooks.slack.com, ntfy for ntfy.sh, otherwise json]
    #[arg(long)]
    pub kind: Option<WebhookKind>,
    /// Sender of mail
    #[arg(long, value_name = "ADDRESS")]
    pub from: Option<String>,
    /// Recipient of mail
    #[arg(long, value_name = "ADDRESS")]
    pub to: Vec<String>,
    /// File with further certificate authorities for this server
    #[arg(long, value_name = "FILE")]
    pub ca_file: Option<PathBuf>,
}

/// What a webhook gets.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum WebhookKind {
    /// A JSON document with all notices
    Json,
    /// A message for an incoming webhook of Slack
    Slack,
    /// A message for a topic of ntfy
    Ntfy,
}

/// `notify`.
pub async fn notify(context: &Context, command: NotifyCommand) -> Result<u8, CliError> {
    let (client, output) = (&context.client, context.output);
    match command {
        NotifyCommand::Add(options) => {
            let AddOptions { name, url, kind, from, to, ca_file } = *options;
            let url = read("the URL", (url == "-").then_some(Path::new("-")))?.unwrap_or(url);
            let kind = kind.map(|kind| match kind {
                WebhookKind::Json => NotifierKind::Json,
                WebhookKind::Slack => NotifierKind::Slack,
                WebhookKind::Ntfy => NotifierKind::Ntfy,
            });
            let request = PutNotifier { url, kind, from, to, ca_pem: read("--ca-file", ca_file.as_deref())? };
            let view = client.call(endpoint::PutNotifier.at([&name]).json(&request)).await?;
            context.note(&format!("To try it: blixard notify test {name}"));
            created(output, &view, &view.name)
        }
        NotifyCommand::Ls => {
            let notifiers = client.call(endpoint::ListNotifiers.at([])).await?.items;
            list(output, &notifiers, |it| it.name.clone(), |_| table(&notifiers, now_ms()))?;
            Ok(0)
        }
        NotifyCommand::Test(Names { names }) => {
            let test = async |name: String| {
                client.call(endpoint::TestNotifier.at([&name])).await?;
                Ok(name)
            };
            change_each(output, &names, test).await
        }
        NotifyCommand::Rm(Names { names }) => {
            let remove = async |name: String| {
                client.call(endpoint::DeleteNotifier.at([&name])).await?;
                Ok(name)
            };
            change_each(output, &names, remove).await
        }
    }
}

fn table(notifiers: &[NotifierView], now_ms: u64) -> String {
    let mut table = Table::new(&["NAME", "KIND", "SERVER", "TO", "SENT", "PENDING", "FAILURE"]);
    for it in notifiers {
        table.row(vec![
            it.name.clone(),
            it.kind.to_string(),
            it.server.clone(),
            it.to.join(", "),
            it.sent_at_ms.map(|at_ms| show_age(now_ms.saturating_sub(at_ms))).unwrap_or_default(),
            it.pending.to_string(),
            it.failure.clone().unwrap_or_default(),
        ]);
    }
    table.render()
}
