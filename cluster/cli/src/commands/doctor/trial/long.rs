//! The steps of `--long`. After each one the witness tells what it has lost; `vmm/witness/README.md` has its
//! commands. A fault that it finds does not end the trial, but a step that fails does.

use std::path::Path;
use std::time::{Duration, Instant};

use blixard_api::client::Host;
use blixard_api::endpoint;
use blixard_api::moves::{Inactive, Migrate, MoveSubject};
use blixard_api::placement::Placement;
use blixard_api::update::UpdateOptions;
use blixard_api::vm::{CreateVm, ForkVm, StopVm, VmView};
use blixard_doctor::{BAD, WARNING};
use blixard_witness::{Observation, Outcomes, VCPUS};
use serde::de::DeserializeOwned;
use serde_json::json;

use super::guest::{PORT, new_id};
use super::name::{LIFETIME, WITNESS};
use super::state::{SKIPPED, Trial, cause, failure};
use super::verdict::{self, Heard, Measured};
use super::{removal, steps};
use crate::error::{CliError, code};
use crate::remote::context::Context;
use crate::remote::{inactive, moves};
use crate::units::now_ms;

/// Where the witness has its blocks, and the name under which both programs take questions.
const FOLDER: &str = "/";
/// For how long the witness works before a step, and stays suspended. A wall clock that is not corrected
/// after a restore or a suspension is then further behind than `verdict` allows.
const REST: Duration = Duration::from_secs(4);

/// The witness and its peer.
struct Guests<'a> {
    trial: &'a Trial<'a>,
    witness: VmView,
    peer: VmView,
}

/// Runs the steps on a node. `folder` has the programs of Blixard, if the user named one.
pub async fn all(trial: &Trial<'_>, node: &str, folder: Option<&Path>) -> Result<(), CliError> {
    let Context { client, project, .. } = trial.context;
    let nodes = client.call(endpoint::ListNodes.at([])).await?.items;
    trial.names.borrow_mut().extend(nodes.iter().map(|node| node.name.clone()));
    let placement = steps::prepare(trial, node, folder).await?;

    trial.begin("start");
    let guests = Guests::start(trial, &placement).await?;
    let vm = trial.context.vm(&guests.witness.name);
    let first = guests.examine(None, Step { is_timed: false, ..Step::default() }).await?;

    guests.begin("snapshot").await;
    let snapshot = guests.fork("snapshot", true).await?;
    trial.context.vm(&snapshot.name).wait_ready(None, &()).await?;
    guests.examine(Some(&first), Step::default()).await?;

    guests.begin("restore").await;
    guests.kill().await?;
    trial.running(&trial.create(client.restore_vm(project, vm.name, &snapshot.name)).await?).await?;
    let restored = guests.examine(Some(&first), Step { peer: "anew", ..Step::default() }).await?;

    guests.begin("suspension").await;
    client.call(endpoint::SuspendVm.at((project, vm.name))).await?;
    inactive::reach(vm, Inactive::Suspended, None).await?;
    tokio::time::sleep(REST).await;
    trial.running(&client.call(endpoint::ResumeVm.at((project, vm.name))).await?).await?;
    let resumed = guests.examine(Some(&restored), Step { rested: REST, ..Step::default() }).await?;

    guests.begin("fork").await;
    let fork = trial.running(&guests.fork("fork", false).await?).await?;
    let mut last = guests.examine(Some(&resumed), Step::default()).await?;

    trial.begin("forked");
    let heard = guests.hear(&fork, "now").await?;
    let checks = verdict::of_witness(Some(&resumed), &heard, guests.has_our_clock());
    let huge_percent = guests.huge_percent(&fork).await;
    removal::remove_vm(trial.context, &fork).await?;
    trial.judge(Measured { checks, huge_percent, standstill_ms: None });

    if let Some(reason) = guests.why_no_move(nodes.len(), &snapshot).await? {
        for step in ["move", "move_back"] {
            trial.begin(step);
            trial.note(if nodes.len() < 2 { SKIPPED } else { WARNING }, &reason, None);
        }
    } else {
        for (step, to) in [("move", None), ("move_back", Some(node))] {
            guests.begin(step).await;
            guests.migrate(&moves::request(to)?).await?;
            last = guests.examine(Some(&last), Step { is_away: to.is_none(), ..Step::default() }).await?;
        }
    }

    trial.begin("kill");
    guests.kill_and_read(&last).await
}

/// How a step differs from the usual one.
struct Step {
    /// The question for the peer.
    peer: &'static str,
    /// The peer has seen the witness run before.
    is_timed: bool,
    /// For how long the trial itself has kept the witness from running.
    rested: Duration,
    /// The witness is on another host.
    is_away: bool,
}

impl Default for Step {
    fn default() -> Self {
        Self { peer: "now", is_timed: true, rested: Duration::ZERO, is_away: false }
    }
}

impl<'a> Guests<'a> {
    async fn start(trial: &'a Trial<'a>, placement: &Placement) -> Result<Self, CliError> {
        let request = |role, command: &str, address: &str| -> Result<CreateVm, CliError> {
            let mut request = trial.vm(role, placement)?;
            let (address, seconds) = (format!("{address}:{PORT}"), LIFETIME.as_secs().to_string());
            let words = [trial.program(), command, FOLDER, &address, &seconds];
            request.spec.command = Some(words.map(String::from).into());
            // The agent would boot a template for each size, and so disturb the first steps.
            request.spec.cold = true;
            Ok(request)
        };
        let mut witness = request(WITNESS, "watch", "0.0.0.0")?;
        witness.spec.vcpus = VCPUS;
        let witness = trial.start(&witness).await?;
        let address = witness.addresses.iter().find(|address| address.is_ipv4());
        let address = address.ok_or_else(|| failure("the VM has no IPv4 address".into()))?;
        let peer = trial.start(&request("peer", "follow", &address.to_string())?).await?;
        Ok(Self { trial, witness, peer })
    }

    async fn begin(&self, step: &'static str) {
        self.trial.begin(step);
        tokio::time::sleep(REST).await;
    }

    /// Whether the first host is the computer of this process.
    fn has_our_clock(&self) -> bool {
        matches!(self.trial.context.client.host(), Host::Unix(_) | Host::InProcess(_))
    }

    async fn ask<T: DeserializeOwned>(&self, vm: &VmView, words: &[&str]) -> Result<T, CliError> {
        let answer = self.trial.ask(vm, words).await?;
        serde_json::from_str(&answer)
            .map_err(|error| failure(format!("the guest's answer is not valid: {error}")))
    }

    async fn hear(&self, vm: &VmView, question: &str) -> Result<Heard, CliError> {
        let (asked, asked_unix_ms) = (Instant::now(), now_ms());
        let testimony = self.ask(vm, &["ask", FOLDER, question]).await?;
        Ok(Heard { testimony, asked, asked_unix_ms, took: asked.elapsed() })
    }

    /// Ends a step. `before` is the last answer of the witness in the memory from which it continues.
    async fn examine(&self, before: Option<&Heard>, step: Step) -> Result<Heard, CliError> {
        let heard = self.hear(&self.witness, "now").await?;
        let seen: Observation = self.ask(&self.peer, &["ask", FOLDER, step.peer]).await?;
        let mut checks = verdict::of_witness(before, &heard, self.has_our_clock() && !step.is_away);
        checks.extend(verdict::of_outcomes(&seen.outcomes));
        let standstill = Duration::from_millis(seen.silence_ms).saturating_sub(step.rested);
        let standstill_ms = u64::try_from(standstill.as_millis()).ok().filter(|_| step.is_timed);
        let huge_percent = self.huge_percent(&self.witness).await;
        self.trial.judge(Measured { checks, standstill_ms, huge_percent });
        Ok(heard)
    }

    async fn huge_percent(&self, vm: &VmView) -> Option<u64> {
        let Context { client, project, .. } = self.trial.context;
        let all = client.call(endpoint::GetStats.at([]).query("project", [project])).await.ok()?;
        let stats = all.vms.iter().find(|stats| stats.id == vm.id)?;
        Some(stats.memory_huge_bytes?.saturating_mul(100).checked_div(stats.memory_used_bytes?)?.min(100))
    }

    async fn fork(&self, role: &str, suspended: bool) -> Result<VmView, CliError> {
        let Context { client, project, .. } = self.trial.context;
        let name = Some(format!("{}-{role}", self.trial.name));
        let request = ForkVm { stay: true, suspended, ..ForkVm::new(new_id()?, name) };
        let request = endpoint::ForkVm.at((project, &self.witness.name)).json(&request);
        Ok(self.trial.create(client.call(request)).await?)
    }

    async fn kill(&self) -> Result<(), CliError> {
        let vm = self.trial.context.vm(&self.witness.name);
        let at_once = StopVm { grace_ms: Some(0) };
        vm.client.call(endpoint::StopVm.at((vm.project, vm.name)).json(&at_once)).await?;
        vm.wait(&["stopped", "failed"], None).await?;
        Ok(())
    }

    /// Lets the witness leave its node. Returns the reason if no other one can take it.
    async fn why_no_move(&self, nodes: usize, snapshot: &VmView) -> Result<Option<String>, CliError> {
        if nodes < 2 {
            return Ok(Some("the cluster has no other host".into()));
        }
        self.trial.begin("move");
        // A snapshot moves with its VM, and has the constraint that the VM had then.
        removal::remove_vm(self.trial.context, snapshot).await?;
        let (Context { client, project, .. }, name) = (self.trial.context, &self.witness.name);
        let anywhere = json!({ "spec": { "placement": { "constraints": [] } } });
        client.update_vm(project, name, &anywhere, UpdateOptions::default()).await?;
        let request = endpoint::MigrateVm.at((project, name)).dry_run().json(&moves::request(None)?);
        match client.call(request).await.map_err(CliError::from) {
            Ok(_) => Ok(None),
            Err(error) if error.code() == code::NO_CAPACITY => Ok(Some(cause(&error))),
            Err(error) => Err(error),
        }
    }

    async fn migrate(&self, request: &Migrate) -> Result<(), CliError> {
        let Context { client, project, .. } = self.trial.context;
        let begun = client.migrate(project, (MoveSubject::Vm, &self.witness.name), request);
        moves::follow(self.trial.context, self.trial.create(begun).await?, None).await?;
        self.trial.running(&self.witness).await.map(drop)
    }

    /// Kills the witness after its last flush, and reads its blocks after a new boot.
    async fn kill_and_read(&self, before: &Heard) -> Result<(), CliError> {
        let Context { client, project, .. } = self.trial.context;
        let heard = self.hear(&self.witness, "last").await?;
        self.kill().await?;
        self.trial.running(&client.call(endpoint::StartVm.at((project, &self.witness.name))).await?).await?;
        let (life, flushed) = (heard.testimony.life.to_string(), heard.testimony.flushed.to_string());
        let read: Outcomes = self.ask(&self.witness, &["read", FOLDER, &life, &flushed]).await?;
        // The last answer is about the time before the kill, so only its faults are of interest.
        let mut checks = verdict::of_witness(Some(before), &heard, false);
        checks.retain(|check| check.state == BAD);
        checks.extend(verdict::of_outcomes(&read));
        let huge_percent = self.huge_percent(&self.witness).await;
        self.trial.judge(Measured { checks, huge_percent, standstill_ms: None });
        Ok(())
    }
}
