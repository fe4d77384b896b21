//! `version`: the versions of this program and of the node.

use blixard_api::endpoint;

use crate::error::CliError;
use crate::output::printable;
use crate::remote::context::Context;

/// Prints the version of this program and, if it is reachable, of the node.
pub async fn version(context: &Context) -> Result<u8, CliError> {
    let client = env!("CARGO_PKG_VERSION");
    let (node, problem) = match context.client.call(endpoint::GetVersion.at([])).await {
        Ok(version) => (Some(version), None),
        Err(error) => (None, Some(error)),
    };
    if context.output.structured() {
        context.output.value(&serde_json::json!({ "client": client, "node": node }))?;
        return Ok(0);
    }
    context.output.line(&format!("blixard {client}"))?;
    match (node, problem) {
        (Some(v), _) => {
            context
                .output
                .line(&format!("node {} {} (feature level {})", v.node, v.version, v.feature_level))?;
        }
        (None, Some(error)) => context.output.note(&printable(&format!("node: {error}"))),
        (None, None) => {}
    }
    Ok(0)
}
