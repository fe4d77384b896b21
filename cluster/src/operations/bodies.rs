//! The values that operations take and return for each declared kind of body.

use blixard_api::Page;
use blixard_api::endpoint::{Endpoint, body};
use bytes::Bytes;

use super::authz::{self, Grant};
use super::{Input, Session};
use crate::byte_stream::ByteStream;
use crate::telemetry::text::Format;

/// What the operation of an endpoint takes.
pub type ArgumentOf<E> = <<E as Endpoint>::Request as Argument>::Value;
/// What it returns.
pub type ProductOf<E> = <<E as Endpoint>::Response as Product>::Value;

/// The body of a request.
pub trait Argument {
    /// What an operation gets.
    type Value: Send + 'static;
}

/// The body of a response.
pub trait Product {
    /// What an operation returns.
    type Value: Send + 'static;

    /// Makes a stream end when its caller loses the right.
    fn while_permitted(value: Self::Value, _: &Grant) -> Self::Value {
        value
    }
}

impl Argument for body::NoBody {
    type Value = ();
}

impl<T: Send + 'static> Argument for body::Json<T> {
    type Value = Input<T>;
}

impl<T: Send + 'static> Argument for body::OptionalJson<T> {
    type Value = Input<T>;
}

impl Argument for body::VmPatch {
    type Value = Input<serde_json::Value>;
}

impl Argument for body::Binary {
    type Value = Vec<u8>;
}

impl Argument for body::IgnoredBody {
    type Value = Vec<u8>;
}

impl Argument for body::Upload {
    type Value = ByteStream;
}

impl<T: Send + 'static> Product for body::Json<T> {
    type Value = T;
}

impl<T: Send + 'static> Product for body::PageOf<T> {
    type Value = Page<T>;
}

impl<T: Send + 'static> Product for body::ArrayOf<T> {
    type Value = Vec<T>;
}

impl Product for body::Empty {
    type Value = Self;
}

impl<T: Send + 'static, P: Send + 'static> Product for body::OrDryRun<T, P> {
    type Value = Self;
}

impl Product for body::Document {
    type Value = &'static str;
}

impl Product for body::MetricsText {
    type Value = (Format, Bytes);
}

impl Product for body::RawStream {
    type Value = Session;
}

impl Product for body::WebSocket {
    type Value = Session;
}

impl<T: Send + 'static> Product for body::Lines<T> {
    type Value = ByteStream;

    fn while_permitted(value: ByteStream, caller: &Grant) -> ByteStream {
        authz::while_it_holds(value, caller)
    }
}

impl Product for body::Archive {
    type Value = ByteStream;

    fn while_permitted(value: ByteStream, caller: &Grant) -> ByteStream {
        authz::while_it_holds(value, caller)
    }
}

impl Product for body::Disk {
    type Value = ByteStream;

    fn while_permitted(value: ByteStream, caller: &Grant) -> ByteStream {
        authz::while_it_holds(value, caller)
    }
}

impl Product for body::Log {
    type Value = ByteStream;

    fn while_permitted(value: ByteStream, caller: &Grant) -> ByteStream {
        authz::while_it_holds(value, caller)
    }
}
