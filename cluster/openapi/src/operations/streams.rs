//! Exec, console and logs of VMs.

use blixard_api::UPGRADE;
use serde_json::json;

use crate::operation::{Operation, op};
use crate::parameters::{TIMED, flag, number, range, string, word};
use crate::schemas::plain;

const EXEC: &str = "The request must be a WebSocket handshake. The first byte of each message is its channel. \
    The client sends 0 (input), 4 (`TerminalSize` as JSON), 5 (one byte: a signal) and 255 (the byte 0: the end \
    of the input). The node sends 1 (output), 2 (standard error) and, last, 3 (`ExecStatus` as JSON).";
const CONSOLE: &str = "The request must be a WebSocket handshake. The first byte of each message is its \
    channel: 0 for input, and 1 for output.";

pub fn all() -> Vec<Operation> {
    let raw = |request, id, summary| {
        op(request, id, summary)
            .note("The request also needs `Connection: upgrade`.")
            .needs("header", "Upgrade", &word(&[UPGRADE]), "The protocol of the stream.")
            .fails(&[409])
    };
    let words = json!({ "type": "array", "items": string(), "minItems": 1 });
    let variables = json!({ "type": "array", "items": { "type": "string", "pattern": "=" } });
    vec![
        op("GET P/vms/{name}:logs", "getVmLogs", "Read the output of a VM")
            .shared(TIMED)
            .query("tail", &number(0), "Begin with this many of the last lines.")
            .query("stream", &word(&["stdout", "stderr", "console", "all"]), "Which output to read.")
            .query("timestamps", &flag(), "Begin each line with its time, as in RFC 3339, and a space.")
            .sends(200, "The output.", "text/plain", plain)
            .upgrades("After a WebSocket handshake: each message has the byte 1, and then output.")
            .fails(&[409]),
        op("GET P/vms/{name}:exec", "execVm", "Run a command in a VM")
            .note(EXEC)
            .needs("query", "command", &words, "The program and its arguments.")
            .query("env", &variables, "Variables, each as `NAME=VALUE`.")
            .query("workdir", &string(), "The working directory.")
            .query("user", &string(), "The user, or `user:group`.")
            .query("stdin", &flag(), "The client sends input.")
            .query("tty", &flag(), "Run the command in a terminal, which always has input.")
            .query("columns", &range(0, u16::MAX), "Width of the terminal. The default is 80.")
            .query("rows", &range(0, u16::MAX), "Height of the terminal. The default is 24.")
            .upgrades("The connection is now a WebSocket.")
            .fails(&[409]),
        op("GET P/vms/{name}:console", "openVmConsole", "Connect to the serial console of a VM")
            .note(CONSOLE)
            .upgrades("The connection is now a WebSocket.")
            .fails(&[409]),
        raw("POST P/vms/{name}:exec", "execVmRaw", "Run a command in a VM, without WebSocket")
            .upgrades("The connection now carries exec frames."),
        raw("POST P/vms/{name}:console", "openVmConsoleRaw", "Connect to the console, without WebSocket")
            .upgrades("The connection now carries the bytes of the console."),
    ]
}
