//! Replicas that differ are equal after a hand-over, wherever they are stored and loaded.

use std::collections::BTreeMap;

use super::*;
use crate::Proposal;
use crate::testing::{Cluster, create};
use crate::upgrade::LEVEL;

/// A state of level 17 with these VMs, and its store.
struct Replica {
    state: State,
    stored: BTreeMap<String, Vec<u8>>,
}

impl Replica {
    fn with(vms: &[(u128, &str)]) -> Self {
        let mut cluster = Cluster::new(16);
        vms.iter().for_each(|(number, name)| drop(cluster.run(create(*number, name)).unwrap()));
        let mut state = cluster.state;
        state.cluster.edit(()).unwrap().feature_level = 17;
        state.advance(100);
        let records =
            state.keys().into_iter().map(|key| (key.to_string(), state.record(&key).unwrap().unwrap()));
        Self { stored: records.collect(), state }
    }

    /// Applies a command, and continues with what a restart would load.
    fn run(&mut self, command: Command) -> Outcome {
        let revision = self.state.revision() + 1;
        let outcome = self.state.apply(revision, &Proposal { now_ms: 1, key: None, by: None, command });
        for key in self.state.take_changed() {
            match self.state.record(&key).unwrap() {
                Some(value) => self.stored.insert(key.to_string(), value),
                None => self.stored.remove(&key.to_string()),
            };
        }
        let loaded = State::from_records(revision, self.stored.clone()).unwrap();
        assert_eq!(loaded, self.state);
        self.state = loaded;
        outcome
    }

    /// The entries with which this replica continues the attempt that has just begun.
    fn entries(&self) -> Vec<Command> {
        let (attempt, records) = (self.state.revision(), records(self.state.clone()).unwrap());
        let end = Handover::End { attempt, count: records.len() };
        let records = records.into_iter().map(|record| Handover::Record { attempt, record });
        records.chain([end]).map(Command::from).collect()
    }

    fn names(&self) -> Vec<&str> {
        self.state.vms().map(|vm| vm.name.as_str()).collect()
    }
}

#[test]
fn the_state_of_the_last_leader_replaces_all_wherever_the_first_one_stops() {
    let replicas = || [Replica::with(&[(1, "a"), (2, "b")]), Replica::with(&[(1, "a"), (3, "c")])];
    let run = |all: &mut [Replica; 2], command: &Command| all.each_mut().map(|it| it.run(command.clone()));
    let done = [Ok(Answer::Done), Ok(Answer::Done)];
    for stop in 0.. {
        let mut all = replicas();
        assert_eq!(run(&mut all, &Handover::Begin.into()), done);
        let first = all[0].entries();
        if stop == first.len() {
            assert!(stop > 5);
            break;
        }
        first[..stop].iter().for_each(|entry| assert_eq!(run(&mut all, entry), done));
        assert!(all.iter().all(|it| is_old(&it.state) && is_under_way(&it.state)));

        assert_eq!(run(&mut all, &Handover::Begin.into()), done);
        let second = all[1].entries();
        for late in first[stop..].iter().chain([&create(4, "d")]) {
            assert_eq!(run(&mut all, late), [Err(Refusal::Converting), Err(Refusal::Converting)]);
        }
        second.iter().for_each(|entry| assert_eq!(run(&mut all, entry), done));
        assert_eq!(all[0].state, all[1].state);
        assert_eq!((all[0].names(), all[0].state.feature_level()), (vec!["a", "c"], LEVEL));
        assert!(run(&mut all, &create(4, "d")).iter().all(Result::is_ok));
        assert!(all[0].stored.keys().all(|key| !key.starts_with("handed")));
    }
}

#[test]
fn an_attempt_that_lacks_a_record_replaces_nothing() {
    let mut replica = Replica::with(&[(1, "a")]);
    replica.run(Handover::Begin.into()).unwrap();
    let outcomes: Vec<_> = replica.entries().into_iter().skip(1).map(|entry| replica.run(entry)).collect();
    assert!(matches!(outcomes.last(), Some(Err(Refusal::NotConverted(_)))), "{outcomes:?}");
    assert!(is_old(&replica.state) && !is_under_way(&replica.state));
    assert_eq!(replica.names(), ["a"]);
}
