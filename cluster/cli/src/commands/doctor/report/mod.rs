//! `doctor --report`: what a bug report needs. It needs no node, and never reads the VMs of users.
//!
//! * `system`: versions and hardware
//! * `settings`, `logs`: those parts that a list allows
//! * `mask`: a second defence for the free text of errors

mod logs;
mod mask;
mod settings;
mod system;

use std::collections::BTreeMap;
use std::path::Path;

use blixard_api::server::Finding;
use blixard_doctor::program::{find_system_program, run};
use serde::Serialize;
use tokio::process::Command;

use super::commands::TIME_MAX;
use crate::Context;
use crate::error::CliError;
use crate::output::printable;
use mask::Mask;

/// Lines by the name of their file or service.
type Sections = BTreeMap<String, Vec<String>>;

#[derive(Serialize)]
struct Report {
    system: BTreeMap<String, String>,
    checks: Vec<Finding>,
    settings: Sections,
    logs: Sections,
}

/// Prints the report about this host.
pub async fn print(
    context: &Context,
    root: &Path,
    folder: Option<&Path>,
    checks: Vec<Finding>,
) -> Result<(), CliError> {
    let mut mask = Mask::default();
    let settings = settings::collect(root, &mut mask);
    let (system, logs) = tokio::join!(system::collect(context, root, folder), logs::collect());
    let mut report = Report { system, checks, settings, logs };
    let lines = report.settings.values_mut().chain(report.logs.values_mut()).flatten();
    let checks = report.checks.iter_mut().flat_map(|f| std::iter::once(&mut f.found).chain(&mut f.fix));
    for text in report.system.values_mut().chain(checks).chain(lines) {
        *text = mask.apply(text);
    }
    if context.output.structured() {
        context.output.value(&report)
    } else {
        context.output.text(&report.text())
    }
}

impl Report {
    fn text(&self) -> String {
        let line = |text: &str| printable(text) + "\n";
        let mut text = "## System\n".to_owned();
        text.extend(self.system.iter().map(|(name, value)| line(&format!("{name}: {value}"))));
        text += &format!("\n## Checks\n{}", super::text(&self.checks));
        for (kind, sections) in [("Settings in", &self.settings), ("Log of", &self.logs)] {
            for (name, lines) in sections {
                text += &format!("\n## {kind} {name}\n");
                text.extend(lines.iter().map(|text| line(text)));
            }
        }
        text
    }
}

/// What a program prints, or why it prints nothing. A relative `program` is searched.
async fn output_of(program: &Path, arguments: &[&str]) -> Result<String, String> {
    let name = program.to_string_lossy();
    let path = find_system_program(&name).ok_or_else(|| format!("{name} is not installed"))?;
    let answer = run(Command::new(path).args(arguments), &[], TIME_MAX).await;
    let answer = answer.map_err(|error| format!("cannot run {name}: {error}"))?;
    if answer.out.is_empty() {
        return Err(format!("{name} prints nothing ({})", answer.status));
    }
    Ok(answer.out)
}
