//! What an agent reports for moves, and the processor features that guests get.

use blixard_agent_api::HostReport;
use blixard_vmm_api::cpu::CpuBaseline;

use crate::{Command, NodeChange, NodeId, State};

impl State {
    /// The command that records that an agent has reported, and its processor, if that has changed.
    pub fn mobility_news(&self, node: NodeId, report: &HostReport) -> Option<Command> {
        let offer = &self.node(node)?.offer;
        // An agent that has just started may not have asked its VMM yet.
        let cpu = report.cpu.as_ref().or(offer.cpu.as_ref());
        let is_news = !offer.has_moves || offer.cpu.as_ref() != cpu;
        let change = || NodeChange::Mobility { has_moves: true, cpu: cpu.cloned() };
        (is_news || offer.awaits_mobility).then(|| Command::Node { node, change: change() })
    }

    /// The features that all processors of this node's vendor have. `None` if they are all alike.
    pub fn cpu_baseline(&self, node: NodeId) -> Option<CpuBaseline> {
        let own = self.node(node)?.offer.cpu.as_ref()?;
        let is_other = |cpu: &&CpuBaseline| {
            (&cpu.features, cpu.arch_capabilities) != (&own.features, own.arch_capabilities)
        };
        let all = self.nodes().filter_map(|node| node.offer.cpu.as_ref());
        let mut others = all.filter(|cpu| cpu.vendor == own.vendor).filter(is_other).peekable();
        others.peek()?;
        others.try_fold(own.clone(), |common, cpu| common.intersect(cpu)).ok()
    }
}
