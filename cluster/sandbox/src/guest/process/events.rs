//! The messages that the service sends.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::guest::processes::{ProcessView, RUNNING_MAX};
use blixard_vmm_api::output::OutputStream;
use blixard_vmm_api::signal::{SIGKILL, SIGTERM};
use serde_json::{Value, json};

use super::requests::RESTORE_PATH;
use crate::connect::Error;

/// Most arguments and variables in a list. As a JSON value, a short one takes many times its length.
const LIST_WORDS_MAX: usize = 32 << 10;

pub fn keepalive() -> Value {
    json!({ "event": { "keepalive": {} } })
}

pub fn started(pid: u32) -> Value {
    json!({ "event": { "start": { "pid": pid } } })
}

pub fn output(stream: OutputStream, is_terminal: bool, bytes: &[u8]) -> Value {
    let name = match stream {
        _ if is_terminal => "pty",
        OutputStream::Stdout => "stdout",
        OutputStream::Stderr => "stderr",
    };
    json!({ "event": { "data": { name: STANDARD.encode(bytes) } } })
}

/// The texts and the code -1 are those that programs get from E2B.
pub fn ended(exit: WorkloadExit) -> Value {
    let (code, status) = match exit {
        WorkloadExit::Code(code) | WorkloadExit::NotStarted(code) => {
            (i32::from(code), format!("exit status {code}"))
        }
        WorkloadExit::Signal(SIGKILL) => (-1, "signal: killed".to_owned()),
        WorkloadExit::Signal(SIGTERM) => (-1, "signal: terminated".to_owned()),
        WorkloadExit::Signal(number) => (-1, format!("signal: {number}")),
    };
    let error = (code != 0).then_some(&status);
    json!({ "event": { "end": { "exitCode": code, "exited": code >= 0, "status": status, "error": error } } })
}

/// The processes that run.
pub fn list(views: &[ProcessView]) -> Result<Value, Error> {
    let running = || views.iter().filter(|view| view.exit.is_none());
    let words: usize = running().map(|view| view.command.args.len() + view.command.env.len()).sum();
    if running().count() > RUNNING_MAX || words > LIST_WORDS_MAX {
        return Err(Error::internal("the sandbox lists too many commands, arguments and variables"));
    }
    Ok(json!({ "processes": running().map(listed).collect::<Vec<_>>() }))
}

fn listed(view: &ProcessView) -> Value {
    let command = &view.command;
    let mut words = command.args.iter().map(|word| word.trim_prefix(RESTORE_PATH));
    let (program, args) = (words.next(), words.collect::<Vec<_>>());
    let cwd = Some(&command.cwd).filter(|cwd| !cwd.is_empty());
    let config = json!({ "cmd": program, "args": args, "envs": command.env, "cwd": cwd });
    json!({ "pid": view.pid, "tag": view.tag, "config": config })
}
