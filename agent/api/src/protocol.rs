//! The protocol number. Node and agent come in one package, but restart one after the other. Each message
//! carries the number, so neither acts on a message that it might misread.
//!
//! Two messages have no number, so that any version reads them: the refusal of a request with another number,
//! and [`Request::StopAll`](crate::Request::StopAll) with its reply.

use blixard_ipc::{IpcError, Message};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Increase it in a release that changes requests, replies, plans or reports.
pub const PROTOCOL: u32 = 1;

/// A request or a reply as it is sent.
#[derive(Debug, Serialize, Deserialize)]
pub struct Numbered<T> {
    protocol: u32,
    body: T,
}

impl<T> Numbered<T> {
    /// A message with this program's number.
    pub fn new(body: T) -> Self {
        Self { protocol: PROTOCOL, body }
    }
}

/// The request or reply in a message; `None` if it has another number, or none.
///
/// # Errors
/// The message is damaged.
pub fn open<T: DeserializeOwned>(message: &Message) -> Result<Option<T>, IpcError> {
    #[derive(Deserialize)]
    struct Number {
        protocol: u32,
    }
    match message.decode::<Numbered<T>>() {
        Ok(Numbered { protocol, body }) => Ok((protocol == PROTOCOL).then_some(body)),
        Err(error) if message.decode::<Number>().is_ok_and(|it| it.protocol == PROTOCOL) => Err(error),
        Err(_) => Ok(None),
    }
}
