//! `doctor --report`: what a bug report needs. It needs no node, and never reads the VMs of users.
//!
//! * `system`, `machine`: versions and hardware, and how the host is set up
//! * `settings`, `logs`: those parts that a list allows
//! * `sections`: what these share
//! * `mask`: a second defence for the free text of errors

mod logs;
mod machine;
mod mask;
mod sections;
mod settings;
mod system;

use std::collections::BTreeMap;
use std::path::Path;

use blixard_api::server::Finding;
use serde::Serialize;

use crate::commands::doctor::findings;
use crate::error::CliError;
use crate::output::printable;
use crate::remote::context::Context;
use mask::Mask;
use sections::Sections;
pub use system::public_facts;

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
        text += &format!("\n## Checks\n{}", findings::text(&self.checks));
        for (kind, sections) in [("Settings in", &self.settings), ("Log of", &self.logs)] {
            for (name, lines) in sections {
                text += &format!("\n## {kind} {name}\n");
                text.extend(lines.iter().map(|text| line(text)));
            }
        }
        text
    }
}
