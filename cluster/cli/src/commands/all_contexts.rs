//! `--all-contexts`: runs a list command for each context at the same time, and prints one list.

use std::time::Duration;

use blixard_api::client::ClientError;
use clap::ArgMatches;

use crate::error::{CliError, code};
use crate::local::contexts::Contexts;
use crate::output::{Output, gathered, joined};
use crate::remote::choice::{Choice, Wishes};

/// The commands that print one list and change nothing.
const LISTS: [&str; 26] = [
    "ps",
    "images",
    "address ls",
    "address-pool ls",
    "backup ls",
    "backup restores",
    "backup target ls",
    "cluster token ls",
    "compose ls",
    "image ls",
    "job ls",
    "kernel ls",
    "network ls",
    "node losses",
    "node ls",
    "notify ls",
    "policy ls",
    "quota ls",
    "schedule ls",
    "secret ls",
    "service ls",
    "share ls",
    "snapshot ls",
    "storage ls",
    "token ls",
    "volume ls",
];

/// Runs `command` for each context that the user has added. `time` is the longest wait for one.
pub async fn list(
    matches: &ArgMatches,
    wishes: &Wishes,
    output: Output,
    time: Duration,
    command: impl AsyncFn(&Choice) -> Result<u8, CliError>,
) -> Result<u8, CliError> {
    check(matches, wishes)?;
    let added = Contexts::read()?.added;
    if added.is_empty() {
        return Err(usage("no context has been added", "blixard context add NAME --host URL".into()));
    }
    let (command, count) = (&command, added.len());
    let answers = added.iter().map(|(name, saved)| async move {
        let choice = wishes.applied(Some(name), saved.clone());
        let listed = async {
            let host = choice.open(output)?.client.host().clone();
            let answer = tokio::time::timeout(time, command(&choice)).await;
            answer.map_err(|_| ClientError::NoAnswer { host, time })?
        };
        (name.as_str(), gathered::gather(listed).await)
    });
    let (mut listings, mut failures) = (vec![], vec![]);
    for (name, (result, listing)) in futures::future::join_all(answers).await {
        match result {
            Ok(_) => listings.push((name, listing)),
            Err(error) => failures.push((name, error.in_context(name))),
        }
    }
    joined::print(output, &listings)?;
    failures.iter().for_each(|(_, error)| output.error(error));
    let Some((_, first)) = failures.first() else { return Ok(0) };
    if listings.is_empty() {
        return Ok(first.code());
    }
    let missing: Vec<&str> = failures.iter().map(|(name, _)| *name).collect();
    Err(CliError::Vm {
        message: format!(
            "the list is partial: it lacks {} of {count} contexts ({})",
            missing.len(),
            missing.join(", ")
        ),
        suggestion: "remove the causes above; --all-contexts=1m waits longer for slow clusters".into(),
        code: code::PARTIAL,
    })
}

fn check(matches: &ArgMatches, wishes: &Wishes) -> Result<(), CliError> {
    let (mut words, mut last) = (vec![], matches);
    while let Some((word, inner)) = last.subcommand() {
        words.push(word);
        last = inner;
    }
    let watches = matches!(last.try_get_one::<bool>("watch"), Ok(Some(true)));
    if watches || !LISTS.contains(&words.join(" ").as_str()) {
        let suggestion = format!("name one cluster with --context; the lists are: {}", LISTS.join(", "));
        return Err(usage("--all-contexts only works with lists, and not with --watch", suggestion));
    }
    if words == ["compose", "ls"] && last.try_contains_id("format").unwrap_or_default() {
        return Err(usage("--all-contexts does not work with --format", "use -o in its place".into()));
    }
    let given = &wishes.options;
    if given.host.is_some() || given.context.is_some() || given.token.is_some() {
        let message = "--host, --context and --token are about one cluster, and --all-contexts about all";
        return Err(usage(message, "leave out one of them".into()));
    }
    Ok(())
}

fn usage(message: &str, suggestion: String) -> CliError {
    CliError::Usage { message: message.into(), suggestion }
}
