//! The socket at which the gateway calls the node for VMs that have Docker's socket.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::header;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;

use super::{refused, rest};
use crate::auth::access::bearer;
use crate::auth::local::LocalUser;
use crate::operations::authz::Caller;
use crate::operations::{Failure, Shared};

/// Mode of the socket. The folder above it decides about the group.
pub const SOCKET_MODE: u32 = 0o660;

/// Where a node with this socket for users answers the gateway.
pub fn path(socket: &Path) -> PathBuf {
    socket.with_file_name("vms").join("node.sock")
}

/// The routes for users, which here take only the tokens of VMs.
pub fn router(api: Shared) -> Router {
    rest::routes(Arc::clone(&api), None).layer(from_fn_with_state(api, authenticate))
}

async fn authenticate(State(api): State<Shared>, mut request: Request, next: Next) -> Response {
    let said = request.headers().get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let find = |secret| api.guard.vm_tokens.find(&api.consensus.replica().state(), secret);
    let Some(token) = said.and_then(bearer).and_then(find) else {
        return refused(Failure::unauthenticated("this socket is only for VMs that run on this host"));
    };
    // The gateway may run as root, who may use all offered folders.
    request.extensions_mut().remove::<LocalUser>();
    request.extensions_mut().insert(Caller::Holder(token));
    next.run(request).await
}
