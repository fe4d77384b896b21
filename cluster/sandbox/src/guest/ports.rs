//! Requests for servers in a sandbox.

use axum::extract::Request;
use axum::response::Response;

use super::Sandbox;
use crate::error::Error;

/// Passes a request on to a port. It no longer has the access tokens. Keep `sandbox` for as long as an
/// upgraded connection lasts, so that it counts against the limit of connections.
pub async fn forward(_sandbox: Sandbox, port: u16, _request: Request) -> Result<Response, Error> {
    Err(Error::unsupported(&format!("requests for port {port}"), "publish the port of the VM"))
}
