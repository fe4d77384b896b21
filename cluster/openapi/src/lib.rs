//! Generates `docs/openapi.json`, the OpenAPI document of the REST API. No installed program links this
//! crate: the node serves the committed file.
//!
//! * `operation`, `bodies`: describe the endpoints that [`blixard_api::endpoint`] declares
//! * `parameters`, `errors`: what they share
//! * `schemas`, `variants`, `patch`, `prose`: the schemas that `utoipa` derives, adapted for generators
//! * `layout`: the text of the file
//! * [`contract`], [`compatibility`]: what clients rely on, and which changes break them
#![forbid(unsafe_code)]

mod bodies;
pub mod compatibility;
pub mod contract;
mod errors;
mod json;
mod layout;
mod operation;
mod parameters;
mod patch;
mod prose;
mod schemas;
mod variants;

use std::collections::BTreeMap;

use blixard_api::endpoint::Declaration;
use blixard_api::websocket::{ExecStatus, TerminalSize};
use serde_json::{Value, json};

pub use layout::text;

const DESCRIPTION: &str = "The REST API of a Blixard cluster. A client may send any request to any node.\n\n\
    Requests over TLS need a token. Those on the node's Unix socket or its `--listen` address do not.\n\n\
    Requests with unknown fields or parameters are refused with 422. Later releases may add fields, values \
    of enumerations and kinds of events to responses, so clients must accept them.";

/// The OpenAPI document.
pub fn document() -> Value {
    let mut paths: BTreeMap<String, BTreeMap<String, Value>> = BTreeMap::new();
    let (mut tags, mut schemas) = (Vec::new(), schemas::Schemas::default());
    let responses = errors::responses(&mut schemas);
    // OpenAPI cannot describe the messages of a WebSocket, but clients can use their types.
    schemas::one::<ExecStatus>(&mut schemas);
    schemas::one::<TerminalSize>(&mut schemas);
    for operation in operation::all() {
        let Declaration { group, method, path, .. } = operation.declaration;
        tags.push(json!({ "name": group.name, "description": group.description }));
        let methods = paths.entry((*path).to_owned()).or_default();
        methods.insert(method.as_str().to_lowercase(), operation.describe(&mut schemas));
    }
    tags.dedup();
    let responses_of_operations =
        paths.values().flat_map(BTreeMap::values).filter_map(|o| o.get("responses"));
    let schemas = schemas.finish(responses_of_operations.chain([&responses]));
    let token = "An API token: `blixard token create NAME --role ROLE`.";
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Blixard",
            "version": env!("CARGO_PKG_VERSION"),
            "description": DESCRIPTION,
            "license": { "name": "Apache-2.0", "identifier": "Apache-2.0" },
        },
        "security": [{ "token": [] }],
        "tags": tags,
        "paths": paths,
        "components": {
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer", "description": token } },
            "parameters": parameters::shared(),
            "headers": parameters::response_headers(),
            "responses": responses,
            "schemas": schemas,
        },
    });
    // Cedar makes serde_json keep the order of keys when the whole workspace is built.
    document.sort_all_objects();
    document
}
