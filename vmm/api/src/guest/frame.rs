//! Frames of an exec stream: `kind u16 LE, 0 u16, length u32 LE, payload`, at most [`PAYLOAD_MAX`] bytes of
//! payload. The second byte of the kind is 0, except that a refusal has its code there. A reader may
//! ignore it.

use serde::{Deserialize, Serialize};

use super::command::Command;
pub use super::refusal::RefusalCode;
use super::secret::Secret;
use super::{WorkloadExit, upgrade};

/// Longest payload in bytes.
pub const PAYLOAD_MAX: usize = 256 << 10;
/// Length of the header in bytes.
pub const HEADER: usize = 8;
/// The position of a client that joins a workload: it gets the output from now on, beside other clients.
pub const FROM_NOW: u64 = u64::MAX;

/// First frame of a stream: what to run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecRequest {
    /// The program.
    pub command: Command,
    /// Run it in a terminal of this size (columns, rows). Its standard error then arrives as standard
    /// output.
    #[serde(default)]
    pub terminal: Option<(u16, u16)>,
    /// Standard input follows in frames; otherwise it is empty.
    #[serde(default)]
    pub stdin: bool,
}

/// One frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// Host → guest, first: what to run.
    Start(ExecRequest),
    /// Host → guest: bytes for standard input; an empty payload means its end.
    Stdin(Vec<u8>),
    /// Host → guest: the terminal has a new size (columns, rows). As the first frame: that of the workload.
    Resize(u16, u16),
    /// Host → guest: send this signal to the command. As the first frame: to the workload.
    Signal(u8),
    /// Host → guest, first: follow the workload instead of running a command.
    Attach {
        /// How many bytes of both outputs together the host already has, or [`FROM_NOW`].
        from: u64,
        /// Standard input follows in frames.
        stdin: bool,
    },
    /// Host → guest, first: the new text of `/etc/resolv.conf`. A file that the guest has changed stays
    /// as it is.
    ResolvConf(String),
    /// Host → guest, first: the files that the workload needs are there, so it can start (see
    /// [`super::FILES_WORD`]). It cannot write to these paths.
    Begin(Vec<String>),
    /// Host → guest, first: write everything to the disks. The reply comes when that is done. Sent before
    /// a disk is copied, so that the copy has what programs have written.
    Flush,
    /// Host → guest, first and up to the last one: a secret of the workload (see [`super::secret`]).
    Secret(Secret),
    /// Both directions: a message in JSON about processes that outlive their connection (see
    /// [`super::processes`]).
    Process(Vec<u8>),
    /// Host → guest, first: await a client of a [`DockerSocket`](super::stack::DockerSocket).
    /// Guest → host: it has come. [`Self::Stdout`] then has what it sends, and [`Self::Stdin`] what it
    /// gets. An empty payload ends that direction.
    Accept,
    /// Guest → host: bytes from standard output (or the terminal).
    Stdout(Vec<u8>),
    /// Guest → host: bytes from standard error.
    Stderr(Vec<u8>),
    /// Guest → host, last: how the command ended.
    Exit(WorkloadExit),
    /// Guest → host, last: why the request was refused.
    Refused(Refusal),
}

/// The first byte of the kind of a refusal.
const REFUSED: u8 = 19;

/// Why init has refused a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Refusal {
    /// For programs.
    pub code: RefusalCode,
    /// For people.
    pub text: String,
}

impl Refusal {
    /// A refusal with [`RefusalCode::UnknownRequest`].
    pub fn unknown(text: &str) -> Self {
        Self { code: RefusalCode::UnknownRequest, text: text.into() }
    }

    fn decode(code: u8, text: &[u8]) -> Self {
        let text = String::from_utf8_lossy(text).into_owned();
        let code = match code {
            0 => upgrade::refusal_code(&text),
            2 => RefusalCode::UnknownRequest,
            _ => RefusalCode::Other,
        };
        Self { code, text }
    }
}

impl From<String> for Refusal {
    fn from(text: String) -> Self {
        Self { code: RefusalCode::Other, text }
    }
}

impl From<&str> for Refusal {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

/// Bytes that are not a valid frame. The receiver must close the stream.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("exec stream: kind {kind} with {length} bytes is not a valid frame")]
pub struct NotAFrame {
    /// Kind field.
    pub kind: u16,
    /// Length field.
    pub length: u32,
}

/// Kind and payload length of the frame that begins with `header`.
///
/// # Errors
/// The length is over [`PAYLOAD_MAX`].
pub fn decode_header(header: [u8; HEADER]) -> Result<(u16, usize), NotAFrame> {
    let [first, second, _, _, a, b, c, d] = header;
    let kind = u16::from_le_bytes([first, second]);
    let length = u32::from_le_bytes([a, b, c, d]);
    match usize::try_from(length) {
        Ok(n) if n <= PAYLOAD_MAX => Ok((kind, n)),
        _ => Err(NotAFrame { kind, length }),
    }
}

fn header(kind: u16, length: usize) -> [u8; HEADER] {
    let [a, b, c, d] = u32::try_from(length).unwrap_or(u32::MAX).to_le_bytes();
    let [first, second] = kind.to_le_bytes();
    [first, second, 0, 0, a, b, c, d]
}

impl Frame {
    /// The frame as bytes. The caller keeps payloads at or below [`PAYLOAD_MAX`].
    ///
    /// # Errors
    /// `None`: the request cannot be written as JSON, or the payload is too long.
    pub fn encode(&self, json: impl Fn(&ExecRequest) -> Option<Vec<u8>>) -> Option<Vec<u8>> {
        let (kind, payload): (u16, Vec<u8>) = match self {
            Self::Start(request) => (1, json(request)?),
            Self::Stdin(bytes) => (2, bytes.clone()),
            Self::Resize(columns, rows) => (3, [columns.to_le_bytes(), rows.to_le_bytes()].concat()),
            Self::Signal(signal) => (4, vec![*signal]),
            Self::Attach { from, stdin } => {
                (5, [from.to_le_bytes().as_slice(), &[u8::from(*stdin)]].concat())
            }
            Self::ResolvConf(text) => (6, text.clone().into_bytes()),
            Self::Begin(paths) => (7, paths.join("\0").into_bytes()),
            Self::Flush => (8, vec![]),
            Self::Secret(secret) => (9, secret.to_bytes()?),
            Self::Process(json) => (10, json.clone()),
            Self::Accept => (11, vec![]),
            Self::Stdout(bytes) => (16, bytes.clone()),
            Self::Stderr(bytes) => (17, bytes.clone()),
            Self::Exit(exit) => (18, exit.to_bytes().into()),
            Self::Refused(Refusal { code, text }) => {
                (u16::from_le_bytes([REFUSED, *code as u8]), text.clone().into_bytes())
            }
        };
        if payload.len() > PAYLOAD_MAX {
            return None;
        }
        Some([header(kind, payload.len()).as_slice(), &payload].concat())
    }

    /// The frame of this kind and payload.
    ///
    /// # Errors
    /// There is no such frame.
    pub fn decode(
        kind: u16,
        payload: Vec<u8>,
        json: impl Fn(&[u8]) -> Option<ExecRequest>,
    ) -> Result<Self, NotAFrame> {
        let wrong = || NotAFrame { kind, length: u32::try_from(payload.len()).unwrap_or(u32::MAX) };
        match (kind, payload.as_slice()) {
            (1, text) => json(text).map(Self::Start).ok_or_else(wrong),
            (2, _) => Ok(Self::Stdin(payload)),
            (3, [a, b, c, d]) => Ok(Self::Resize(u16::from_le_bytes([*a, *b]), u16::from_le_bytes([*c, *d]))),
            (4, [signal]) => Ok(Self::Signal(*signal)),
            (5, [a, b, c, d, e, f, g, h, stdin @ (0 | 1)]) => {
                let from = u64::from_le_bytes([*a, *b, *c, *d, *e, *f, *g, *h]);
                Ok(Self::Attach { from, stdin: *stdin == 1 })
            }
            (6, text) => str::from_utf8(text).map(|t| Self::ResolvConf(t.into())).map_err(|_| wrong()),
            (7, text) => {
                let text = str::from_utf8(text).map_err(|_| wrong())?;
                Ok(Self::Begin(text.split('\0').filter(|path| !path.is_empty()).map(str::to_owned).collect()))
            }
            (8, []) => Ok(Self::Flush),
            (9, bytes) => Secret::from_bytes(bytes).map(Self::Secret).ok_or_else(wrong),
            (10, _) => Ok(Self::Process(payload)),
            (11, []) => Ok(Self::Accept),
            (16, _) => Ok(Self::Stdout(payload)),
            (17, _) => Ok(Self::Stderr(payload)),
            (18, bytes) => WorkloadExit::from_bytes(bytes).map(Self::Exit).ok_or_else(wrong),
            (_, text) => match kind.to_le_bytes() {
                [REFUSED, code] => Ok(Self::Refused(Refusal::decode(code, text))),
                _ => Err(wrong()),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip(frame: &Frame) -> Frame {
        let bytes = frame.encode(|r| serde_json::to_vec(r).ok()).unwrap();
        let (kind, length) = decode_header(bytes[..8].try_into().unwrap()).unwrap();
        assert_eq!(bytes.len(), 8 + length);
        Frame::decode(kind, bytes[8..].to_vec(), |t| serde_json::from_slice(t).ok()).unwrap()
    }

    #[test]
    fn each_frame_survives_its_bytes() {
        let command = Command { args: vec!["sh".into()], ..Command::default() };
        let request = ExecRequest { command, terminal: Some((80, 25)), stdin: true };
        for frame in [
            Frame::Start(request),
            Frame::Stdin(vec![]),
            Frame::Resize(300, 2),
            Frame::Signal(9),
            Frame::Attach { from: 1 << 40, stdin: true },
            Frame::ResolvConf("nameserver 192.0.2.1\n".into()),
            Frame::Begin(vec![]),
            Frame::Flush,
            Frame::Accept,
            Frame::Process(b"\"list\"".to_vec()),
            Frame::Begin(vec!["/etc/app".into(), "/srv".into()]),
            Frame::Stdout(vec![1, 2]),
            Frame::Stderr(vec![3]),
            Frame::Exit(WorkloadExit::Signal(15)),
            Frame::Refused("no".into()),
            Frame::Refused("the request is not well-formed".into()),
            Frame::Refused(Refusal::unknown("what?")),
        ] {
            assert_eq!(round_trip(&frame), frame);
        }
    }

    #[test]
    fn a_refusal_of_a_released_init_gets_its_code_and_ours_keeps_its_first_byte() {
        for text in ["the request is not well-formed", "the first frame must be the request"] {
            assert_eq!(Frame::decode(19, text.into(), |_| None), Ok(Frame::Refused(Refusal::unknown(text))));
        }
        assert_eq!(Frame::decode(19, b"busy".into(), |_| None), Ok(Frame::Refused("busy".into())));
        let bytes = Frame::Refused(Refusal::unknown("no")).encode(|_| None).unwrap();
        assert_eq!(bytes, b"\x13\x02\0\0\x02\0\0\0no");
    }

    #[test]
    fn an_overlong_frame_is_refused_before_it_is_read() {
        assert!(decode_header([2, 0, 0, 0, 0xff, 0xff, 0xff, 0x7f]).is_err());
    }
}
