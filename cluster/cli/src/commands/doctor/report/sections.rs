//! What the parts of a report share.

use std::collections::BTreeMap;
use std::path::Path;

use blixard_doctor::program::{find_system_program, run};
use tokio::process::Command;

use crate::commands::doctor::commands::TIME_MAX;

/// Lines by the name of their file or service.
pub type Sections = BTreeMap<String, Vec<String>>;

/// What a program prints, or why it prints nothing. A relative `program` is searched.
pub async fn output_of(program: &Path, arguments: &[&str]) -> Result<String, String> {
    let name = program.to_string_lossy();
    let path = find_system_program(&name).ok_or_else(|| format!("{name} is not installed"))?;
    let answer = run(Command::new(path).args(arguments), &[], TIME_MAX).await;
    let answer = answer.map_err(|error| format!("cannot run {name}: {error}"))?;
    if answer.out.is_empty() {
        return Err(format!("{name} prints nothing ({})", answer.status));
    }
    Ok(answer.out)
}
