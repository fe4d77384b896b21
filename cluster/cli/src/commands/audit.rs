//! `audit`: who did what, and whether the record of it is intact.

use blixard_api::audit::{Chains, Entry, Head, NodeChain};
use blixard_api::client::AuditQuery;
use blixard_api::endpoint;
use blixard_api::{ProjectStr, moment};
use clap::Args;
use serde::Serialize;

use crate::error::{CliError, code};
use crate::options::moments::parse_moment;
use crate::output::Format;
use crate::remote::context::Context;

/// Most problems that a verification lists.
const PROBLEMS_MAX: usize = 100;

/// Options of `audit`.
#[derive(Debug, Args)]
pub struct AuditOptions {
    /// Keep running and print each new line
    #[arg(short, long)]
    pub follow: bool,
    /// Print only lines from this moment on: 10m (ago), 2026-01-31T14:00:00Z or Unix time
    ///
    /// A date and time without `Z` is in the time zone of this computer.
    #[arg(long, value_name = "TIME", value_parser = parse_moment)]
    pub since: Option<u64>,
    /// Print only lines before this moment
    ///
    /// It has the same forms as --since.
    #[arg(long, value_name = "TIME", value_parser = parse_moment)]
    pub until: Option<u64>,
    /// Print only lines after the one with this number
    #[arg(long, value_name = "NUMBER")]
    pub after: Option<u64>,
    /// Print only what this token or user did: NAME, token:NAME or user:NAME
    #[arg(long, value_name = "WHO")]
    pub by: Option<String>,
    /// Print only this action (vm:exec), or those about this kind of object (vm)
    #[arg(long)]
    pub action: Option<String>,
    /// Print only lines about objects with this name
    #[arg(long)]
    pub name: Option<String>,
    /// Print only lines with this outcome
    #[arg(long, value_parser = ["done", "failed", "allowed", "denied"])]
    pub outcome: Option<String>,
    /// Check the hashes of all lines, and that all nodes have the same chain
    ///
    /// It checks the lines of the whole cluster.
    #[arg(long, conflicts_with_all = ["follow", "since", "until", "after", "by", "action", "name", "outcome"])]
    pub verify: bool,
}

/// `audit`. Without a project it is about the whole cluster.
pub async fn audit(
    context: &Context,
    project: Option<&ProjectStr>,
    options: &AuditOptions,
) -> Result<u8, CliError> {
    if options.verify {
        return verify(context).await;
    }
    let query = AuditQuery {
        project,
        follow: options.follow,
        after: options.after,
        since_ms: options.since,
        until_ms: options.until,
        by: options.by.as_deref(),
        action: options.action.as_deref(),
        name: options.name.as_deref(),
        outcome: options.outcome.as_deref(),
    };
    let (output, mut lines) = (context.output, context.client.audit(&query).await?);
    while let Some(line) = lines.next().await? {
        match serde_json::from_str::<Entry>(&line) {
            // As it is, because its hash covers its bytes.
            _ if output.format == Format::Json => output.line(&line)?,
            Err(_) => output.note("a damaged line is left out: blixard audit --verify"),
            Ok(_) if output.structured() => {
                output.event(&serde_json::from_str::<serde_json::Value>(&line).unwrap_or_default())?;
            }
            Ok(entry) if output.names_only() => output.line(&entry.seq.to_string())?,
            Ok(entry) => output.line(&show(&entry, output.wide()))?,
        }
    }
    Ok(0)
}

fn show(Entry { seq, at_ms, outcome, activity, .. }: &Entry, wide: bool) -> String {
    let object =
        [activity.project.as_str(), activity.name.as_str()].into_iter().filter(|part| !part.is_empty());
    let object = object.collect::<Vec<_>>().join("/");
    let is_own_command =
        activity.action.split_once(':').is_some_and(|(kind, _)| activity.command.contains(kind));
    let notes = [
        (wide || !is_own_command).then(|| activity.command.clone()),
        Some(activity.detail.clone()),
        activity.count.map(|count| format!("{count} times")),
        activity.address.map(|address| format!("from {address}")),
        wide.then(|| format!("line {seq}, node {}, request {}", activity.node, activity.request_id)),
    ];
    let notes = notes.into_iter().flatten().filter(|note| !note.is_empty()).collect::<Vec<_>>().join("; ");
    let (time, by, action) = (moment::show(*at_ms), &activity.by, &activity.action);
    format!("{time}  {by:<14}  {outcome:<7}  {action:<14}  {object:<16}  {notes}").trim_end().to_owned()
}

/// The result of a verification.
#[derive(Debug, Default, Serialize)]
struct Verified {
    /// Number of the oldest line.
    first: Option<u64>,
    /// The newest line.
    last: Head,
    /// The nodes whose newest line is in this chain.
    nodes: Vec<String>,
    problems: Vec<String>,
    #[serde(skip)]
    is_after_damage: bool,
}

impl Verified {
    fn problem(&mut self, problem: String) {
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(problem);
        }
    }

    fn add(&mut self, line: &str, nodes: &[NodeChain]) {
        let next = self.last.seq.saturating_add(1);
        let Some(Entry { seq, prev, hash, .. }) = Entry::verified(line) else {
            self.is_after_damage = true;
            return self.problem(format!("a line after line {} was changed or is damaged", self.last.seq));
        };
        // Lines before the first one were removed because of their age.
        if !std::mem::take(&mut self.is_after_damage) && (self.first.is_some() || seq == 1) {
            if seq != next {
                self.problem(format!("line {seq} follows line {}", self.last.seq));
            } else if prev != self.last.hash {
                self.problem(format!("line {seq} names another hash than the line before it has"));
            }
        }
        self.first.get_or_insert(seq);
        self.last = Head { seq, hash };
        let equal = nodes.iter().filter(|node| node.head == self.last);
        self.nodes.extend(equal.map(|node| node.node.clone()));
    }

    fn end(&mut self, chains: &Chains) {
        for NodeChain { node, head } in &chains.nodes {
            if head.seq == 0 {
                self.nodes.push(node.clone());
            } else if !self.nodes.contains(node) {
                self.problem(format!(
                    "line {} of node {node} is missing here, or has another hash",
                    head.seq
                ));
            }
        }
        for node in &chains.unanswered {
            self.problem(format!("node {node} does not answer, so its chain was not compared"));
        }
        self.nodes.sort();
    }
}

async fn verify(context: &Context) -> Result<u8, CliError> {
    let chains = context.client.call(endpoint::GetAuditChains.at([])).await?;
    let (mut verified, mut lines) =
        (Verified::default(), context.client.audit(&AuditQuery::default()).await?);
    while let Some(line) = lines.next().await? {
        verified.add(&line, &chains.nodes);
    }
    verified.end(&chains);
    let Verified { first, last, nodes, problems, .. } = &verified;
    if context.output.structured() {
        context.output.value(&verified)?;
    } else if !problems.is_empty() {
        problems.iter().try_for_each(|problem| context.output.line(problem))?;
    } else if let Some(first) = first {
        context.output.line(&format!("lines {first} to {} are intact", last.seq))?;
        context.output.line(&format!("same chain on: {}", nodes.join(", ")))?;
        context.output.line(&format!("newest hash:   {}", last.hash))?;
    } else {
        context.output.line("the audit log is empty")?;
    }
    Ok(if problems.is_empty() { 0 } else { code::ERROR })
}
