//! Converts the stored plan of an earlier release, once, before anything else reads it.
//!
//! The rename that replaces `plan.json` is the only step that decides. Before it the old files are untouched,
//! so the next agent of either version begins again. After it they count for nothing.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;

use super::two_files::{self, JOURNAL_FILE, MORE_FILE};
use crate::plan_file::{self, FILE, unreadable};
use crate::{durable, ledger, plan_journal};

/// Name of the folder with the old files, for an operator who goes back.
const COPY: &str = "before-upgrade";
/// Only the present format begins with this.
const BEGINNING: &[u8] = br#"{"written_by_a_newer_agent__see_upgrade_in_the_manual":"#;

/// Converts the plan in this state folder if it is old. The caller has locked the folder.
///
/// # Errors
/// Which file cannot be read or written, and why. No plan is lost.
pub fn convert_plan(state: &Path) -> Result<(), String> {
    let failed = |error| format!("cannot convert the plan in {}: {error}", state.display());
    let path = state.join(FILE);
    if !is_converted(&path).map_err(|error| unreadable(&path, &error))?
        && let Some(text) = plan_file::read(&path)?
    {
        let stored = two_files::load(state, text)?;
        copy(state).map_err(failed)?;
        // An operator who has gone back may have left one.
        plan_journal::remove(state).map_err(failed)?;
        plan_file::store(state, &stored.plan, &stored.names).map_err(failed)?;
        tracing::info!(copy = %state.join(COPY).display(), "converted the stored plan");
    }
    let mut left =
        [JOURNAL_FILE, MORE_FILE].map(|name| state.join(name)).into_iter().filter(|it| it.exists());
    left.try_for_each(fs::remove_file).map_err(failed)
}

fn is_converted(path: &Path) -> io::Result<bool> {
    let mut beginning = Vec::new();
    match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
        file => file?.take(BEGINNING.len() as u64).read_to_end(&mut beginning)?,
    };
    Ok(beginning == BEGINNING)
}

/// Replaces the copy. It gets its name only when it is complete.
fn copy(state: &Path) -> io::Result<()> {
    let (folder, unfinished) = (state.join(COPY), state.join(COPY).with_extension("new"));
    durable::remove_folder(&unfinished)?;
    durable::folder(&unfinished)?;
    for name in [FILE, MORE_FILE, JOURNAL_FILE, ledger::FILE] {
        match fs::read(state.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            content => durable::replace(&unfinished.join(name), &content?)?,
        }
    }
    durable::remove_folder(&folder)?;
    fs::rename(&unfinished, &folder)?;
    durable::sync_folder_of(&folder)
}

#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;
