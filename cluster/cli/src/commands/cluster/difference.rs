//! Shows a difference after a restore, with its next steps.

use blixard_api::restore::Difference;

pub(super) fn describe(difference: &Difference) -> Vec<String> {
    let Difference { kind, project, name, found, next_step, needs } = difference;
    let project = project.as_ref().map(|project| format!("{project}/")).unwrap_or_default();
    let mut lines = vec![format!("  {kind} {project}{name}: {found}"), format!("      {next_step}")];
    lines.extend(needs.as_deref().map(|field| match field {
        "without" => format!("      or finish with --without {name}"),
        _ => format!("      or finish with --{}", field.replace('_', "-")),
    }));
    lines
}
