//! A cluster in the middle of a move, for tests.

use blixard_api::MoveId;
use blixard_api::vm::Phase;

use crate::state::moves::{MoveCommand, NewMove, Subject};
use crate::state::testing::{Cluster, create, id, mobile, tell};
use crate::state::{Command, NodeId, Observed};

/// Three nodes, and a live move of the VM number 1 from node 1 to node 2 that copies. Also returns its id.
pub fn copying() -> (Cluster, MoveId) {
    let mut cluster = Cluster::with_nodes(16, 3);
    let running =
        Observed { phase: Phase::Running, guest_ready: true, can_migrate: true, ..Observed::nothing(1) };
    let report = Command::RecordReport { id: id(1), node: NodeId(1), epoch: 1, observed: Box::new(running) };
    let begin = MoveCommand::Begin(NewMove::new(
        MoveId::from_untyped(id(900)),
        "default".into(),
        Subject::Vm(id(1)),
        NodeId(2),
    ));
    let nodes = (1..=3).flat_map(|node| [tell(NodeId(node)), mobile(NodeId(node))]);
    for command in nodes.chain([create(1, "web"), report, begin.into()]) {
        cluster.run(command).unwrap();
    }
    (cluster, MoveId::from_untyped(id(900)))
}
