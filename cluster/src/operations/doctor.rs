//! Requests for the checks of this node's host, and for those of other nodes' hosts, which it forwards.

mod upgrade;

use std::time::Duration;

use blixard_agent_api::request::FindingState;
use blixard_api::endpoint;
use blixard_api::server::{Finding, FindingCode, NO_MAJORITY};
use blixard_doctor::{BAD, OK, WARNING, finding, tools};
use http::{Method, StatusCode};
use tokio::sync::Semaphore;

use super::{Api, Call, Failure, Operation, Replied, Reply, audit, storages};
use crate::host::local::Host;
use crate::member_client::Question;
use crate::state::NodeId;

/// Longest wait for the checks of another node.
const CHECKS_MAX: Duration = Duration::from_secs(20);
/// Timeout for each program that a check runs.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(10);
/// A problem that keeps VMs from starting is bad after this time. Such problems appear for a moment while the
/// services start.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Maximum size of another node's findings.
const BYTES_MAX: usize = 256 << 10;

/// Limits how many requests run programs at once.
static PROGRAM_PERMITS: Semaphore = Semaphore::const_new(4);

impl Operation for endpoint::CheckHost {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Vec<Finding>> {
        let mut findings = cx.api.examine().await;
        findings.extend(cx.api.broken_paths());
        Ok(Reply::new(findings))
    }
}

impl Operation for endpoint::CheckNode {
    type Options = ();

    async fn run(cx: &Call<Self>, (): (), (): ()) -> Replied<Vec<Finding>> {
        let api = &cx.api;
        let node = api.node_id(&cx.name).await?;
        let findings = if node == api.consensus.node() {
            api.examine_with_paths().await
        } else {
            api.examined(node).await
        };
        Ok(Reply::new(findings))
    }
}

impl Api {
    /// The checks of this host, and a test of its paths to other nodes.
    pub(crate) async fn examine_with_paths(&self) -> Vec<Finding> {
        let (host, paths) = tokio::join!(self.examine(), self.test_paths());
        [host, paths].concat()
    }

    /// The checks of this host.
    async fn examine(&self) -> Vec<Finding> {
        let (root, voters) = (std::path::Path::new("/"), self.consensus.voter_ids());
        let own = tokio::task::spawn_blocking(move || {
            let mut findings = blixard_doctor::examine(root);
            // The node is not allowed to use netlink, so it only checks that nft is installed.
            findings.extend(tools::find_nft(root).err());
            findings
        });
        let agent = self.ask_agent(|agent| agent.doctor());
        let chain = audit::comparison::differences(self);
        let (own, tool_findings, agent, trust, ahead, chain) =
            tokio::join!(own, examine_tools(root), agent, self.signing_trust(), self.identity_ahead(), chain);
        let mut findings = own.unwrap_or_default();
        findings.extend(tool_findings);
        match agent {
            Ok(found) => {
                findings.extend(found.into_iter().map(|f| Finding {
                    check: f.check,
                    state: state_name(f.state).into(),
                    found: f.found,
                    fix: f.fix,
                    code: f.code.map(code),
                }));
                let mut problems = problems_of_agent(self.local.host(), &findings);
                if problems.iter().any(|problem| problem.state == BAD) {
                    tokio::time::sleep(SETTLE_TIME).await;
                    problems = problems_of_agent(self.local.host(), &findings);
                }
                findings.extend(problems);
            }
            Err(failure) => findings.push(failed("agent", failure)),
        }
        if self.is_cut_off(&self.consensus.replica().state()) {
            let fix = "start the voters that blixard cluster status lists, or repair the network to them";
            findings.push(finding("contact with the cluster", BAD, NO_MAJORITY, Some(fix)));
        }
        findings.push(self.space_for_images());
        // A lost sealing key comes second: a rotation repairs it, and a node that is ahead cannot finish one.
        let authority = ahead.map(|identity| self.ahead_failure(&identity)).or(trust.err());
        findings.extend(authority.map(|failure| failed("authority", failure)));
        findings.extend(audit::obstacle(self).map(|failure| failed("audit files", failure)));
        findings.extend(self.stored_value_findings());
        findings.extend(chain);
        findings.extend(self.mesh_findings());
        findings
            .extend(super::zones::majority(&self.consensus.replica().state(), |node| voters.contains(&node)));
        findings.extend(super::backups::key::reminder(&self.consensus.replica().state()));
        findings.extend(storages::view::findings(&self.consensus.replica().state(), self.consensus.node()));
        findings.extend(upgrade::reminder(&self.consensus.replica().state()));
        findings.extend(super::recovery::reminder(&self.consensus.replica().state()));
        findings
    }

    fn space_for_images(&self) -> Finding {
        let (bytes, free) = (self.importer.blobs().bytes(), self.importer.blobs().free_bytes());
        let low = free.is_some_and(|free| free < crate::images::FREE_BYTES_MIN);
        let found = free.map_or_else(
            || format!("{} MiB used, free space unknown", bytes >> 20),
            |free| format!("{} MiB used, {} MiB free", bytes >> 20, free >> 20),
        );
        let fix = low.then_some("remove images that are no longer needed: blixard image rm NAME");
        finding("space for images", if low { BAD } else { OK }, found, fix)
    }

    /// The checks of another node's host. If there is no answer, the only finding says why.
    async fn examined(&self, node: NodeId) -> Vec<Finding> {
        let asked = tokio::time::timeout(CHECKS_MAX, self.ask_member(node)).await;
        let late = || Failure::timeout(format!("no answer within {} s", CHECKS_MAX.as_secs()));
        asked.unwrap_or_else(|_| Err(late())).unwrap_or_else(|failure| vec![failed("node", failure)])
    }

    async fn ask_member(&self, node: NodeId) -> Result<Vec<Finding>, Failure> {
        let confused = |error: String| Failure::unavailable(format!("its answer cannot be read: {error}"));
        let question = Question::new(Method::GET, "/v1/doctor");
        let response = self.exchange("this is about", node, question).await?;
        let status = response.status();
        if status != StatusCode::OK {
            return Err(confused(status.to_string()));
        }
        let bytes = response.bytes(BYTES_MAX).await.map_err(|error| confused(error.to_string()))?;
        serde_json::from_slice(&bytes).map_err(|error| confused(error.to_string()))
    }
}

/// The checks that run programs.
async fn examine_tools(root: &std::path::Path) -> Vec<Finding> {
    let Ok(_permit) = tokio::time::timeout(PROGRAM_TIMEOUT / 2, PROGRAM_PERMITS.acquire()).await else {
        let found = "not checked: the node is busy with other checks";
        return vec![finding("clock and SELinux", WARNING, found, Some("try again"))];
    };
    tools::examine(root, PROGRAM_TIMEOUT).await
}

/// The problems of the agent that `/v1/health` lists, without those that `known` has already.
fn problems_of_agent(host: Host, known: &[Finding]) -> Vec<Finding> {
    let netd = host.seen.as_ref().and_then(|seen| seen.report.netd_unreachable.clone());
    let reported = host.seen.map(|seen| seen.report.problems.clone()).unwrap_or_default();
    let (of_netd, others): (Vec<String>, Vec<String>) = reported
        .into_iter()
        .filter(|problem| !known.iter().any(|f| f.found == *problem))
        .partition(|problem| Some(problem) == netd.as_ref());
    let of_plan: Vec<String> = host.trouble.map(|trouble| trouble.reason).into_iter().collect();
    let of_lease: Vec<String> = host.no_lease.into_iter().collect();
    let read_logs = "follow the advice in the message, or read journalctl -u blixard-agent -u blixard-node";
    // The command line shows one finding for each check, so the problems of a check share one.
    let checks = [
        ("plan of the agent", BAD, of_plan, read_logs),
        ("lease of the agent", BAD, of_lease, read_logs),
        ("connection to netd", BAD, of_netd, "sudo systemctl start blixard-netd.socket"),
        ("problems of the agent", WARNING, others, read_logs),
    ];
    checks
        .into_iter()
        .filter(|(_, _, problems, _)| !problems.is_empty())
        .map(|(check, state, problems, fix)| finding(check, state, problems.join("; "), Some(fix)))
        .collect()
}

fn failed(check: &str, failure: Failure) -> Finding {
    finding(check, BAD, failure.body.message, failure.body.suggestion.as_deref())
}

fn code(code: blixard_agent_api::request::FindingCode) -> FindingCode {
    use blixard_agent_api::request::FindingCode as OfAgent;
    match code {
        OfAgent::SmallGuestsOnly => FindingCode::SmallGuestsOnly,
        OfAgent::TemplatesOff => FindingCode::TemplatesOff,
        OfAgent::TemplatesBusy => FindingCode::TemplatesBusy,
        OfAgent::TemplatesFull => FindingCode::TemplatesFull,
    }
}

fn state_name(state: FindingState) -> &'static str {
    match state {
        FindingState::Ok => OK,
        FindingState::Warning => WARNING,
        FindingState::Bad => BAD,
    }
}
