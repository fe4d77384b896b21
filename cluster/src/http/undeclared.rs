//! The answers to requests that no endpoint declares. A new kind of resource needs no entry here.

use axum::extract::Request;

use crate::operations::Failure;

pub(super) fn path(request: &Request) -> Failure {
    Failure::not_found(format!("there is nothing at {}", request.uri().path()))
        .suggest("the paths are listed in the API reference; they begin with /v1/")
}

pub(super) async fn method(request: Request) -> Failure {
    Failure::method_not_allowed(format!("{} is not allowed at {}", request.method(), request.uri().path()))
}
