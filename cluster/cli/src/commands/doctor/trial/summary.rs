//! The report of `--long`. Users publish it unread, so it has no secrets, names or addresses.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;

use super::anonymous;
use super::state::{Ended, Outcome};
use super::verdict::{Measured, worst};
use crate::error::CliError;
use crate::output::{Output, Table, printable};
use crate::units::show_short;

#[derive(Serialize)]
struct Summary {
    state: &'static str,
    system: BTreeMap<String, String>,
    steps: Vec<Step>,
}

#[derive(Serialize)]
struct Step {
    step: &'static str,
    state: &'static str,
    took_ms: u64,
    #[serde(flatten)]
    measured: Measured,
    /// Why the step has no checks, or was skipped.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// Prints the report. `system` has facts about the host.
pub fn print(output: Output, system: BTreeMap<String, String>, outcome: Outcome) -> Result<(), CliError> {
    let Outcome { steps, names, .. } = outcome;
    let steps: Vec<Step> = steps.into_iter().map(|step| public(step, &names)).collect();
    let summary = Summary { state: worst(steps.iter().map(|step| step.state)), system, steps };
    if output.structured() { output.value(&summary) } else { output.text(&summary.text()) }
}

fn public(step: Ended, names: &[String]) -> Step {
    let error = if step.is_denial {
        // Hooks and policies have texts of their own, in which any word may be a name.
        Some("the request was denied".into())
    } else {
        let has_error = step.measured.checks.is_empty() && step.state != blixard_doctor::OK;
        has_error.then(|| anonymous::of(&step.found, names))
    };
    let took_ms = u64::try_from(step.took.as_millis()).unwrap_or(u64::MAX);
    Step { step: step.name, state: step.state, took_ms, measured: step.measured, error }
}

impl Summary {
    fn text(&self) -> String {
        let mut table = Table::new(&["STEP", "STATE", "TIME", "STANDSTILL", "HUGE PAGES", "FOUND"]);
        for Step { step, state, took_ms, measured, error } in &self.steps {
            let unknown = if measured.checks.is_empty() { "" } else { "unknown" };
            table.row(vec![
                (*step).into(),
                (*state).into(),
                show_short(Duration::from_millis(*took_ms)),
                measured.standstill_ms.map(|ms| format!("{ms} ms")).unwrap_or_default(),
                measured.huge_percent.map_or(unknown.into(), |percent| format!("{percent}%")),
                error.clone().unwrap_or_else(|| measured.text()),
            ]);
        }
        let mut text = "## System\n".to_owned();
        text.extend(self.system.iter().map(|(name, value)| printable(&format!("{name}: {value}")) + "\n"));
        format!("{text}\n## Steps\n{}\nResult: {}\n", table.render(), self.state)
    }
}
