//! `doctor --try`: runs real VMs through the node, as a user does. Each step has one finding.
//!
//! * `state`: the current step and the findings
//! * `steps`: what is tried; `warm`: the warm start
//! * `long`: the steps of `--long`; `verdict` judges them; `summary`, `anonymous`: their report
//! * `guest`: the image, the VMs and the commands in them
//! * `name`: which objects belong to which trial; `removal`: removes them

mod anonymous;
mod guest;
mod long;
mod name;
mod removal;
mod state;
mod steps;
pub mod summary;
mod verdict;
mod warm;

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::time::Instant;

use blixard_api::endpoint;
use blixard_doctor::{BAD, WARNING};
use tokio::sync::Mutex;

use crate::error::CliError;
use crate::local::signals::{ONE_SIGNAL, ending, told_to_end};
use crate::output::progress::Progress;
use crate::remote::context::Context;
pub use state::Outcome;
use state::{Trial, cause};

const TRY_AGAIN: &str = "the next `blixard doctor --try` removes what is left";

/// Runs a trial.
pub async fn run(context: &Context, folder: Option<&Path>, is_long: bool) -> Result<Outcome, CliError> {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let trial = Trial {
        context,
        is_long,
        names: RefCell::new(vec![context.project.to_string(), host.trim().to_owned()]),
        // The first step reports a node that does not answer.
        storage: Some(blixard_api::storage::LOCAL.to_owned()),
        name: name::new()?,
        progress: Progress::start(context.output, "trying VMs"),
        step: Cell::new(("node", Instant::now())),
        steps: RefCell::default(),
        creating: Mutex::default(),
    };
    let signal = Cell::new(None);
    match context.client.call(endpoint::GetVersion.at([])).await {
        Ok(version) => {
            let second_signal = async {
                signal.set(Some(told_to_end(ending()).await));
                trial.progress.note("Removing what the trial has created; press Ctrl-C again to leave it.");
                tokio::time::sleep(ONE_SIGNAL).await;
                told_to_end(ending()).await;
            };
            tokio::select! {
                biased;
                () = second_signal => trial.note(WARNING, "interrupted", Some(TRY_AGAIN)),
                () = try_and_remove(&trial, &version.node, folder) => {}
            }
        }
        Err(error) => trial.fail(BAD, &error.into()),
    }
    Ok(Outcome { steps: trial.steps.take(), names: trial.names.take(), signal: signal.get() })
}

async fn try_and_remove(trial: &Trial<'_>, node: &str, folder: Option<&Path>) {
    let interrupted = async {
        told_to_end(ending()).await;
        drop(trial.creating.lock().await);
    };
    let tried = async {
        if trial.is_long {
            long::all(trial, node, folder).await
        } else {
            steps::all(trial, node, folder).await
        }
    };
    tokio::select! {
        biased;
        () = interrupted => trial.note(WARNING, "interrupted", None),
        result = tried => result.unwrap_or_else(|error| trial.fail(BAD, &error)),
    }
    trial.begin("removal");
    match removal::remove(trial.context, &|name, _| name == trial.name).await {
        Ok(_) => trial.pass("no VM, volume or image of the trial is left"),
        Err(error) => trial.note(BAD, &cause(&error), Some(TRY_AGAIN)),
    }
}
