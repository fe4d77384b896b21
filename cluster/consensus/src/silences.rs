//! Since when hosts have been silent. The state does not record these moments, but the events do. Pure.

use std::collections::BTreeMap;

use blixard_api::event::{Event, Subject};

/// The beginnings of the present outages by the names of nodes, in milliseconds of Unix time.
#[derive(Debug, Default)]
pub(super) struct Silences {
    nodes: BTreeMap<String, u64>,
    agents: BTreeMap<String, u64>,
}

impl Silences {
    /// Takes in the next event.
    pub(super) fn note(&mut self, event: &Event) {
        let (outages, lasts) = match (event.subject, event.action.as_ref()) {
            (Subject::Node, "suspected" | "down") => (&mut self.nodes, true),
            (Subject::Node, "up") => (&mut self.nodes, false),
            (Subject::Node, "agent-trouble") => (&mut self.agents, true),
            (Subject::Node, "agent-back") => (&mut self.agents, false),
            (Subject::Node, "removed") => {
                self.agents.remove(&event.name);
                (&mut self.nodes, false)
            }
            // Any outage may have ended in the gap.
            (Subject::History, _) => return *self = Self::default(),
            _ => return,
        };
        if lasts {
            outages.entry(event.name.clone()).or_insert(event.at_ms);
        } else {
            outages.remove(&event.name);
        }
    }

    /// When the node or its agent fell silent, whichever was first.
    pub(super) fn since_ms(&self, node: &str) -> Option<u64> {
        self.nodes.get(node).into_iter().chain(self.agents.get(node)).min().copied()
    }
}
