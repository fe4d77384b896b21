//! The Connect protocol with JSON, as the SDKs speak it to a guest.
//!
//! | kind of call | the handler takes | it returns `Result<_, connect::Error>` of |
//! |---|---|---|
//! | unary | [`Unary`] | `axum::Json` |
//! | the server streams | [`Timing`] and [`Enveloped`] | [`stream`] |
//! | the client streams | [`Messages`] | [`stream`] with one message |

mod error;
mod request;
mod response;

use axum::extract::Request;
use axum::http::header;
use axum::response::{IntoResponse, Response};

pub use self::error::{Code, Error};
pub use self::request::{Enveloped, Messages, Timing, Unary};
pub use self::response::{Sender, stream};

/// The content type of streams.
const STREAM_TYPE: &str = "application/connect+json";

/// How the client of a request expects an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Plain,
    Unary,
    Stream,
}

impl Protocol {
    pub fn of(request: &Request) -> Self {
        let kind = request.headers().get(header::CONTENT_TYPE);
        if kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/connect+")) {
            Self::Stream
        } else if request.uri().path().contains('.') {
            // The name of a service has a dot, as in `/process.Process/List`.
            Self::Unary
        } else {
            Self::Plain
        }
    }

    /// Gives a response that was made from an [`Error`] the form of this protocol.
    pub fn adapt(self, mut response: Response) -> Response {
        match (self, response.extensions_mut().remove::<Error>()) {
            (Self::Plain, Some(error)) => crate::error::Error::from(error).into_response(),
            (Self::Stream, Some(error)) => response::failed_stream(error),
            (Self::Unary, _) | (_, None) => response,
        }
    }
}
