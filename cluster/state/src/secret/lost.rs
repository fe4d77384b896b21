//! Environment values and cloud-init data that an operator has discarded, because their keys were lost.

use blixard_api::vm::VmSpec;
use blixard_vmm_api::guest::Command as Workload;

use super::SecretRefusal;
use crate::State;

/// Takes the place of a lost value. Users cannot set a value with a NUL character.
pub const LOST: &str = "\0lost";

/// No image has this program, and a guest reports the name of a program that it cannot start.
const NO_PROGRAM: &str = "/environment-values-are-lost";

/// The names of the variables whose values are lost, as one text.
pub fn names(spec: &VmSpec) -> Option<String> {
    let names: Vec<&str> = spec.env.iter().filter(|it| it.1 == LOST).map(|it| it.0.as_str()).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

/// Refuses to create or start a VM with lost values.
pub(crate) fn check(spec: &VmSpec) -> Result<(), SecretRefusal> {
    names(spec).map_or(Ok(()), |names| Err(SecretRefusal::LostValues(names)))
}

/// The command for a plan. A guest that runs still has its values, so its VM stays planned. A start that the
/// cluster begins by itself fails.
pub(crate) fn planned(mut command: Workload) -> Workload {
    if command.env.values().any(|value| value == LOST) {
        command.env.clear();
        command.args = vec![NO_PROGRAM.into()];
    }
    command
}

/// Whether [`planned`] has replaced this command.
pub(crate) fn is_replaced(command: &Workload) -> bool {
    command.args == [NO_PROGRAM]
}

impl State {
    /// The VMs and jobs with lost values, as `project/name`.
    pub fn with_lost_values(&self) -> Vec<String> {
        let vms = self.vms().map(|vm| (&vm.project, &vm.name, &*vm.spec));
        let all = vms.chain(self.jobs().map(|job| (&job.project, &job.name, &job.spec)));
        all.filter(|it| names(it.2).is_some()).map(|(project, name, _)| format!("{project}/{name}")).collect()
    }
}
