//! Applies commands about notifiers.

use std::collections::BTreeSet;

use blixard_api::notify::Problem;
use blixard_api::vm::Desired;

use super::problems::failover;
use super::{
    ENDED_MAX, IncidentRecord, Logged, NOTIFIERS_MAX, Notifier, NotifierRecord, NotifyCommand, NotifyRefusal,
    OPEN_MAX, SECRETS, key_of,
};
use crate::backup::shortened;
use crate::secret::{SecretChange, SecretCommand};
use crate::{Answer, NodeStatus, Outcome, Refusal, Resource, State, VmRecord};

impl From<NotifyRefusal> for Refusal {
    fn from(refusal: NotifyRefusal) -> Self {
        Self::Notify(refusal)
    }
}

impl State {
    pub(crate) fn run_notify(&mut self, command: &NotifyCommand, now_ms: u64) -> Outcome {
        let secret = |name: &String, change| SecretCommand {
            project: SECRETS.to_owned(),
            name: name.clone(),
            if_generation: None,
            change,
        };
        match command {
            NotifyCommand::Put(notifier, sealed) => {
                if !self.notifiers.contains_key(&notifier.name) && self.notifiers.len() >= NOTIFIERS_MAX {
                    return Err(NotifyRefusal::TooMany(NOTIFIERS_MAX).into());
                }
                self.run_secret_command(&secret(&notifier.name, SecretChange::Set(sealed.clone())), now_ms)?;
                self.put_notifier(notifier);
            }
            NotifyCommand::Delete(name) => {
                self.notifier(name)?;
                self.run_secret_command(&secret(name, SecretChange::Delete), now_ms).ok();
                self.notifiers.remove(name);
            }
            NotifyCommand::Note { begun, ended } => {
                let (end, ended) = (self.logged(), BTreeSet::from_iter(ended));
                let is_over = |it: &IncidentRecord| it.ended.is_none() && ended.contains(&it.id());
                self.incidents.edit_where(is_over).for_each(|incident| incident.ended = Some(end));
                self.begin_incidents(begun);
            }
            NotifyCommand::Told(name, revision) => {
                if let Some(record) = self.notifiers.edit_if(name, |it| *revision > it.told) {
                    (record.told, record.sent_at_ms, record.failure) = (*revision, Some(now_ms), None);
                }
            }
            NotifyCommand::Failed(name, reason) => {
                if let Some(record) = self.notifiers.edit_if(name, |it| it.failure.is_none()) {
                    record.failure = Some(shortened(reason));
                }
            }
        }
        self.forget_incidents();
        Ok(Answer::Done)
    }

    /// Adds or replaces a notifier whose secret exists.
    pub(crate) fn put_notifier(&mut self, notifier: &Notifier) {
        let known = self.notifiers.get(&notifier.name).map(|it| (it.added, it.told, it.sent_at_ms));
        let (added, told, sent_at_ms) = known.unwrap_or((self.revision, 0, None));
        self.notifiers.put(NotifierRecord {
            notifier: notifier.clone(),
            added,
            told,
            sent_at_ms,
            failure: None,
        });
        self.note_version(Resource::Notifier(notifier.name.clone()));
    }

    /// Begins an incident if a VM that is about to be stored leaves a lost node. No later state shows that.
    pub(crate) fn note_failover(&mut self, vm: &VmRecord) {
        if self.notifiers.is_empty() || vm.desired != Desired::Running {
            return;
        }
        let left = self.vm(vm.id).filter(|before| before.node != vm.node && before.has_node());
        let lost = left.filter(|it| self.node(it.node).is_some_and(|it| it.offer.status == NodeStatus::Down));
        let problem = lost.map(|before| failover(self, before, vm));
        self.begin_incidents(problem.as_slice());
    }

    fn logged(&self) -> Logged {
        Logged { revision: self.revision, at_ms: self.now_ms }
    }

    fn begin_incidents(&mut self, problems: &[Problem]) {
        if problems.is_empty() {
            return;
        }
        let mut open: BTreeSet<_> = self.open_incidents().map(|it| key_of(&it.problem)).collect();
        for problem in problems {
            let has_room = open.iter().filter(|key| key.0 == problem.kind).count() < OPEN_MAX;
            if has_room && open.insert(key_of(problem)) {
                let number = self.incidents.keys().next_back().map_or(1, |last| last.saturating_add(1));
                let (problem, began) = (problem.clone(), self.logged());
                self.incidents.put(IncidentRecord { number, problem, began, ended: None });
            }
        }
    }

    /// Removes the incidents that no notifier needs, and those beyond the limit.
    fn forget_incidents(&mut self) {
        let told = self.notifiers().map(|it| it.told.max(it.added)).min();
        let (mut waiting, mut surplus) = (Vec::new(), Vec::new());
        for incident in self.incidents.values() {
            match (told, incident.ended) {
                (Some(_), None) => {}
                (Some(told), Some(end)) if end.revision > told => {
                    waiting.push((end.revision, incident.number))
                }
                _ => surplus.push(incident.number),
            }
        }
        waiting.sort_unstable();
        surplus.extend(waiting.into_iter().rev().skip(ENDED_MAX).map(|(_, number)| number));
        for number in surplus {
            self.incidents.remove(&number);
        }
    }
}
