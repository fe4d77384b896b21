//! A client of QEMU's machine protocol (QMP).

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{self, Receiver};

use anyhow::{Result, bail};
use serde_json::{Value, json};

/// Sends commands. It has no time limit, because the VM's cgroup may be frozen for any time.
pub struct Monitor {
    socket: UnixStream,
    replies: Receiver<Value>,
    completions: Receiver<()>,
}

impl Monitor {
    /// Also returns the reader, which needs a thread. It runs until QEMU has ended, and returns the reason
    /// of QEMU's `SHUTDOWN` event.
    pub fn new(socket: UnixStream) -> Result<(Self, impl FnOnce() -> Result<Option<String>>)> {
        let (sender, replies) = mpsc::channel();
        let (completed, completions) = mpsc::channel();
        let lines = BufReader::new(socket.try_clone()?).lines();
        let reader = move || {
            let mut reason = None;
            for line in lines.map_while(Result::ok) {
                let message: Value = serde_json::from_str(&line)?;
                let text = |path| message.pointer(path).and_then(Value::as_str);
                if text("/event") == Some("RESET") || text("/data/status") == Some("completed") {
                    completed.send(())?;
                } else if text("/event") == Some("SHUTDOWN") {
                    reason = text("/data/reason").map(Into::into);
                } else if message.get("return").or(message.get("error")).is_some() {
                    sender.send(message)?;
                }
            }
            Ok(reason)
        };
        Ok((Self { socket, replies, completions }, reader))
    }

    /// Waits until a migration or a reset is complete, or QEMU has ended.
    pub fn await_completion(&self) {
        let _has_ended = self.completions.recv();
    }

    /// Executes a command. Returns false if QEMU has ended.
    pub fn execute(&self, command: &str, arguments: &Value) -> Result<bool> {
        let request = json!({ "execute": command, "arguments": arguments }).to_string();
        let sent = (&self.socket).write_all(request.as_bytes()).ok();
        let Some(reply) = sent.and_then(|()| self.replies.recv().ok()) else { return Ok(false) };
        if let Some(problem) = reply.pointer("/error/desc") {
            bail!("QEMU refused {command}: {problem}");
        }
        Ok(true)
    }
}
