//! Releases record reasons only as sentences, and the last one must be able to read the log during an
//! upgrade. These are their sentences, which never change.

use blixard_agent_api::report::ReasonKind;
use blixard_api::vm::Phase;

use super::is_finished;
use crate::{AgentTrouble, Observed, State};

impl Observed {
    /// What kind of reason it has, whichever program has recorded it.
    pub fn cause(&self) -> Option<ReasonKind> {
        self.cause.or_else(|| cause_of(self.reason.as_deref()?, self.phase))
    }

    /// The same in the form that all members can read.
    #[must_use]
    pub fn for_members(self, state: &State) -> Self {
        Self { cause: self.cause.filter(|_| is_finished(state)), ..self }
    }
}

impl AgentTrouble {
    /// Whether the agent does not answer, whichever program has recorded that.
    pub fn is_silent(&self) -> bool {
        self.silent || self.reason.starts_with("the agent does not answer")
    }

    /// The same in the form that all members can read.
    #[must_use]
    pub fn for_members(self, state: &State) -> Self {
        Self { silent: self.silent && is_finished(state), ..self }
    }
}

fn cause_of(reason: &str, phase: Phase) -> Option<ReasonKind> {
    let begins = |words| reason.starts_with(words);
    Some(match reason {
        "it is queued behind other VMs that are starting" => ReasonKind::Queued,
        "it ran out of memory" => ReasonKind::WorkloadKilled,
        "one of its processes ran out of memory and was killed" => ReasonKind::ProcessKilled,
        _ if begins("it waits for its image or kernel") => ReasonKind::AwaitsContent,
        _ if begins("it waits for the volume ") && reason.contains(": ") => ReasonKind::VolumeProblem,
        _ if begins("it could not write to the database") => ReasonKind::DatabaseInUse,
        _ if begins("it cannot be suspended: ") => ReasonKind::SuspensionFailed,
        // A start that has failed for this reason has no memory any more.
        _ if begins("its saved memory does not fit this host") && phase == Phase::Suspended => {
            ReasonKind::UnfitProcessor
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Cluster, id};
    use crate::upgrade::{LEVEL, SHARED_LEVEL, check};
    use crate::{Command, NodeChange, NodeId};

    fn killed(reason: &str) -> Observed {
        Observed {
            reason: Some(reason.into()),
            cause: Some(ReasonKind::WorkloadKilled),
            ..Observed::nothing(1)
        }
    }

    #[test]
    fn a_cause_does_not_depend_on_its_sentence() {
        let state = Cluster::at_level(16, LEVEL).state;
        assert_eq!(killed("other words").for_members(&state).cause(), Some(ReasonKind::WorkloadKilled));
        let trouble = AgentTrouble { lost: false, stands_still: false, silent: true, reason: "mute".into() };
        assert!(trouble.for_members(&state).is_silent());
    }

    #[test]
    fn the_sentence_about_unfit_memory_counts_only_for_a_suspended_vm() {
        let cause = |phase| {
            let reason = Some("its saved memory does not fit this host, whose processor lacks RDSEED".into());
            Observed { phase, reason, ..Observed::nothing(1) }.cause()
        };
        let causes = [Phase::Suspended, Phase::Running, Phase::Failed].map(cause);
        assert_eq!(causes, [Some(ReasonKind::UnfitProcessor), None, None]);
    }

    #[test]
    fn during_an_upgrade_reports_pass_the_gate_and_their_sentences_count() {
        let state = Cluster::at_level(16, SHARED_LEVEL).state;
        let observed = Box::new(killed("it ran out of memory").for_members(&state));
        assert_eq!(observed.cause(), Some(ReasonKind::WorkloadKilled));
        check(&state, &Command::RecordReport { id: id(1), node: NodeId(1), epoch: 1, observed }).unwrap();

        let reason = "the agent does not answer: refused".into();
        let trouble =
            AgentTrouble { lost: false, stands_still: false, silent: true, reason }.for_members(&state);
        assert!(trouble.is_silent());
        check(&state, &Command::Node { node: NodeId(1), change: NodeChange::Agent(Some(trouble)) }).unwrap();
    }
}
