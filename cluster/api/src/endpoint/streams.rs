//! The endpoints for exec, console and logs of VMs.
//!
//! * `:logs` takes `?follow=true&tail=N&stream=S`, where `S` is `stdout`, `stderr`, `console` (the serial
//!   console) or `all`. `?since_ms=N&until_ms=N` selects lines by their time, in milliseconds of Unix time.
//!   With `?timestamps=true` each line begins with its time, as in RFC 3339, and a space. The serial console
//!   has no times: its lines then begin with a space only, and are not selected by time.
//! * `POST` of `:exec` and `:console` needs the header `Upgrade: blixard-stream`.
//!   `blixard_vmm_api::guest::frame` defines the exec frames.
//! * `GET` of `:exec`, `:console` and `:logs` with a WebSocket handshake has the messages of
//!   [`crate::websocket`]. A handshake with `Origin` gets 403, unless it comes over TLS and has its token
//!   among the subprotocols, or the origin is that of its `Host`.

use super::prelude::*;

const GROUP: Group = Group { name: "streams", description: "Exec, console and logs of VMs." };
const CONNECTION: Property = Note("The request also needs `Connection: upgrade`.");
const UPGRADE: Property = NeedsHeader("Upgrade", Word(&[crate::UPGRADE]), "The protocol of the stream.");

endpoints! {
    /// Read the output of a VM
    GetVmLogs: GET "/v1/projects/{project}/vms/{name}:logs", VmLogs,
        NoBody => Log, [
            Timed,
            Query("tail", Number(0), "Begin with this many of the last lines."),
            Query("stream", Word(&["stdout", "stderr", "console", "all"]), "Which output to read."),
            Query("timestamps", Flag, "Begin each line with its time, as in RFC 3339, and a space."),
            Status(101, "After a WebSocket handshake: each message has the byte 1, and then output."),
            Status(200, "The output."),
            Fails(&[409]),
        ];

    /// Run a command in a VM
    ExecVm: GET "/v1/projects/{project}/vms/{name}:exec", VmExec,
        NoBody => WebSocket, [
            Note("The request must be a WebSocket handshake. The first byte of each message is its \
                channel. The client sends 0 (input), 4 (`TerminalSize` as JSON), 5 (one byte: a signal) and \
                255 (the byte 0: the end of the input). The node sends 1 (output), 2 (standard error) and, \
                last, 3 (`ExecStatus` as JSON)."),
            NeedsQuery("command", Texts(None), "The program and its arguments."),
            Query("env", Pairs, "Variables, each as `NAME=VALUE`."),
            Query("workdir", Text, "The working directory."),
            Query("user", Text, "The user, or `user:group`."),
            Query("stdin", Flag, "The client sends input."),
            Query("tty", Flag, "Run the command in a terminal, which always has input."),
            Query("columns", Range(0, 65_535), "Width of the terminal. The default is 80."),
            Query("rows", Range(0, 65_535), "Height of the terminal. The default is 24."),
            Status(101, "The connection is now a WebSocket."),
            Fails(&[409]),
        ];

    /// Connect to the serial console of a VM
    OpenVmConsole: GET "/v1/projects/{project}/vms/{name}:console", VmConsole,
        NoBody => WebSocket, [
            Note("The request must be a WebSocket handshake. The first byte of each message is its \
                channel: 0 for input, and 1 for output."),
            Status(101, "The connection is now a WebSocket."),
            Fails(&[409]),
        ];

    /// Run a command in a VM, without WebSocket
    ExecVmRaw: POST "/v1/projects/{project}/vms/{name}:exec", VmExec,
        NoBody => RawStream, [
            CONNECTION, UPGRADE,
            Status(101, "The connection now carries exec frames."),
            Fails(&[409]),
        ];

    /// Connect to the console, without WebSocket
    OpenVmConsoleRaw: POST "/v1/projects/{project}/vms/{name}:console", VmConsole,
        NoBody => RawStream, [
            CONNECTION, UPGRADE,
            Status(101, "The connection now carries the bytes of the console."),
            Fails(&[409]),
        ];
}
