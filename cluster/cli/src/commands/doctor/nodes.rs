//! `doctor --cluster`: the hosts of all nodes.

use blixard_api::endpoint;
use blixard_api::server::Finding;
use blixard_doctor::{BAD, OK, finding};
use futures::StreamExt;
use serde::Serialize;

use super::findings::{exit_code, what_to_do};
use crate::error::CliError;
use crate::output::Table;
use crate::remote::context::Context;

/// Most nodes that are asked at once.
const NODES_AT_ONCE: usize = 16;

/// A finding with the name of its node.
#[derive(Debug, Serialize)]
struct Located {
    node: String,
    #[serde(flatten)]
    finding: Finding,
}

/// Asks each node about its host. A node that does not answer has a finding that says so.
pub async fn doctor(context: &Context) -> Result<u8, CliError> {
    let client = &context.client;
    let nodes = client.call(endpoint::ListNodes.at([])).await?.items;
    let asked = futures::stream::iter(nodes).map(|node| async move {
        let findings = client.call(endpoint::CheckNode.at([&node.name])).await;
        let findings = findings.unwrap_or_else(|error| {
            vec![finding("node", BAD, error.to_string(), error.suggestion().as_deref())]
        });
        findings.into_iter().map(move |finding| Located { node: node.name.clone(), finding })
    });
    let answers: Vec<_> = asked.buffered(NODES_AT_ONCE).collect().await;
    let found: Vec<Located> = answers.into_iter().flatten().collect();
    if context.output.structured() {
        context.output.value(&found)?;
    } else {
        context.output.text(&text(&found, context.output.wide()))?;
    }
    Ok(exit_code(found.iter().map(|located| &located.finding)))
}

/// The findings that need attention, and one line for each other node; with `all`, all findings.
fn text(found: &[Located], all: bool) -> String {
    let mut table = Table::new(&["NODE", "CHECK", "STATE", "FOUND"]);
    for of_node in found.chunk_by(|a, b| a.node == b.node) {
        let shown: Vec<&Located> = of_node.iter().filter(|f| all || f.finding.state != OK).collect();
        for Located { node, finding: f } in &shown {
            table.row(vec![node.clone(), f.check.clone(), f.state.clone(), f.found.clone()]);
        }
        if let Some(Located { node, .. }) = of_node.first().filter(|_| shown.is_empty()) {
            let found = format!("{} checks", of_node.len());
            table.row(vec![node.clone(), "all".into(), OK.into(), found]);
        }
    }
    let bad = found.iter().filter(|f| f.finding.state != OK);
    let fixes =
        bad.filter_map(|f| Some((format!("{}, {}", f.node, f.finding.check), f.finding.fix.as_ref()?)));
    table.render() + &what_to_do(fixes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_is_in_the_table_and_only_what_needs_attention_in_detail() {
        let of = |node: &str, finding: Finding| Located { node: node.into(), finding };
        let found = [
            of("a", finding("mkfs.ext4", OK, "there", None)),
            of("a", finding("swap", OK, "none", None)),
            of("b", finding("node", BAD, "is down", Some("blixard node ls"))),
            of("c", finding("swap", OK, "none", None)),
            of("c", finding("pid_max", "warning", "7", Some("sysctl -w kernel.pid_max=9"))),
        ];
        let expected = "NODE   CHECK     STATE     FOUND\n\
                        a      all       ok        2 checks\n\
                        b      node      bad       is down\n\
                        c      pid_max   warning   7\n\
                        \nWhat to do:\n  b, node: blixard node ls\n  c, pid_max: sysctl -w kernel.pid_max=9\n";
        assert_eq!(text(&found, false), expected);
        assert_eq!(text(&found, true).lines().filter(|line| line.contains(" ok ")).count(), 3);
        let json = serde_json::to_value(&found[2]).unwrap();
        let expected = serde_json::json!(
            { "node": "b", "check": "node", "state": "bad", "found": "is down", "fix": "blixard node ls" });
        assert_eq!(json, expected);
    }
}
