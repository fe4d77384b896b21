//! The requests of the service. A field that we do not know is refused, because it may be an option.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use blixard_vmm_api::guest::Command;
use blixard_vmm_api::guest::processes::{Selector, Start};
use blixard_vmm_api::signal::{SIGKILL, SIGTERM};
use serde::Deserialize;
use serde_json::Value;

use crate::connect::Error;

/// The shell that the SDKs start by default. Many images have only `sh`.
const SDK_SHELL: &str = "/bin/bash";
/// E2B's own template has this folder, and frameworks run their commands in it.
const SDK_HOME: &str = "/home/user";
const PATH_COPY: &str = "BLIXARD_PATH";
/// Comes before the script of a login shell, because Debian's profile replaces the `PATH` of the image.
pub const RESTORE_PATH: &str =
    r#"[ "$PATH" = "$BLIXARD_PATH" ] || PATH=$BLIXARD_PATH:$PATH; unset BLIXARD_PATH; "#;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Nothing {}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Target {
    pub process: Selector,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StartProcess {
    process: Program,
    pty: Option<Terminal>,
    tag: Option<String>,
    stdin: Option<bool>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Program {
    cmd: String,
    args: Vec<String>,
    envs: BTreeMap<String, String>,
    cwd: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Terminal {
    size: Size,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Size {
    cols: u16,
    rows: u16,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Update {
    pub process: Selector,
    pub pty: Option<Terminal>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SendSignal {
    pub process: Selector,
    signal: Value,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SendInput {
    pub process: Selector,
    pub input: Input,
}

/// Bytes in Base64. A process has only one of the two kinds of input, and gets both there.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Input {
    Stdin(String),
    Pty(String),
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum InputEvent {
    Start(Target),
    Data { input: Input },
    Keepalive(Nothing),
}

impl StartProcess {
    pub fn into_start(self, user: Option<String>, time_limit: Option<Duration>) -> Start {
        let Program { cmd, mut args, envs, cwd } = self.process;
        let path_copy = match args.as_mut_slice() {
            [login, option, script] if cmd == SDK_SHELL && login == "-l" && option == "-c" => {
                script.insert_str(0, RESTORE_PATH);
                Some(PATH_COPY.to_owned())
            }
            _ => None,
        };
        let creates_cwd = cwd.as_deref() == Some(SDK_HOME);
        let fallback = (cmd == SDK_SHELL).then(|| "sh".to_owned());
        let command = Command {
            args: [cmd].into_iter().chain(args).collect(),
            env: envs,
            cwd: cwd.unwrap_or_default(),
            user: user.unwrap_or_default(),
            ..Command::default()
        };
        Start {
            command,
            fallback,
            terminal: self.pty.map(|terminal| terminal.size()),
            // Older SDKs lack this field, and expect an open input.
            stdin: self.stdin.unwrap_or(true),
            tag: self.tag,
            time_limit_ms: time_limit.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)),
            login: true,
            creates_cwd,
            path_copy,
            detached: false,
        }
    }
}

impl Terminal {
    /// Columns and rows.
    pub fn size(&self) -> (u16, u16) {
        (self.size.cols, self.size.rows)
    }
}

impl SendSignal {
    /// Protobuf's JSON has the name or the number of a value.
    pub fn number(&self) -> Result<u8, Error> {
        let known = [("SIGNAL_SIGKILL", SIGKILL), ("SIGNAL_SIGTERM", SIGTERM)];
        let found = known.into_iter().find(|(name, number)| self.signal == *name || self.signal == *number);
        let unknown = || Error::invalid("the signal must be SIGNAL_SIGKILL or SIGNAL_SIGTERM");
        found.map(|(_, number)| number).ok_or_else(unknown)
    }
}

impl Input {
    pub fn into_bytes(self) -> Result<Vec<u8>, Error> {
        let (Self::Stdin(text) | Self::Pty(text)) = self;
        STANDARD.decode(text).map_err(|_| Error::invalid("the input is not Base64"))
    }
}
