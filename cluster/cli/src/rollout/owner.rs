//! VMs of other applications that have a name from the file.

use std::collections::BTreeMap;

use blixard_api::vm::VmView;
use futures::{StreamExt, TryStreamExt};

use crate::application::plan::Present;
use crate::application::wanted::{APP, Wanted};
use crate::error::{CliError, code};
use crate::remote::context::{Context, REQUESTS_AT_ONCE};

/// Most owners that an error names.
const NAMED_MAX: usize = 3;

/// Looks for VMs that have a name from the file, and do not belong to its application. With `take_over` they
/// become part of it.
///
/// # Errors
/// There are such VMs, and they may not be taken over.
pub async fn check(
    context: &Context,
    wanted: &Wanted,
    present: &mut Present,
    take_over: bool,
) -> Result<(), CliError> {
    let names = wanted.services.iter().flat_map(|service| &service.vms);
    let is_own = |name: &&String| present.vms.iter().any(|vm| vm.name == **name);
    let unknown: Vec<&String> = names.filter(|name| !is_own(name)).collect();
    let found = unknown.into_iter().map(|name| async move {
        match context.client.vm(&context.project, name).await {
            Err(error) if error.status() == Some(404) => Ok(None),
            // The name may be the beginning of an id.
            other => other.map(|view| Some(view).filter(|view| view.name == *name)),
        }
    });
    let found = futures::stream::iter(found).buffered(REQUESTS_AT_ONCE);
    let others: Vec<Option<VmView>> = found.try_collect().await?;
    let others: Vec<VmView> = others.into_iter().flatten().collect();
    if others.is_empty() || take_over {
        present.vms.extend(others);
        return Ok(());
    }
    Err(refusal(&wanted.name, &others))
}

fn refusal(app: &str, others: &[VmView]) -> CliError {
    let mut owners = BTreeMap::<Option<&String>, Vec<&str>>::new();
    for vm in others {
        owners.entry(vm.spec.labels.get(APP)).or_default().push(&vm.name);
    }
    let one = |(owner, vms): (&Option<&String>, &Vec<&str>)| {
        let first = vms.iter().take(NAMED_MAX).copied().collect::<Vec<_>>().join(", ");
        let more = vms.len().saturating_sub(NAMED_MAX);
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        match owner {
            Some(owner) => format!("{first}{more} of the application {owner:?}"),
            None => format!("{first}{more} of no application"),
        }
    };
    let all: Vec<String> = owners.iter().take(NAMED_MAX).map(one).collect();
    let same = match owners.keys().flatten().next() {
        Some(owner) => format!("If it is the same application, name it in the file (`name: {owner}`). "),
        None => String::new(),
    };
    CliError::Vm {
        message: format!("VMs with names from the file exist already: {}", all.join("; ")),
        suggestion: format!(
            "other names. {same}To change these VMs and make them part of {app:?}: --take-over"
        ),
        code: code::CONFLICT,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn vm(name: &str, app: Option<&str>) -> VmView {
        let labels = app.map_or(json!({}), |app| json!({ APP: app }));
        serde_json::from_value(json!({
            "id": "01KAJXG0RG0000000000000001", "name": name, "project": "default",
            "spec": { "image": "i", "labels": labels }, "generation": 1, "created_at_ms": 1, "desired": "running",
            "phase": "running", "epoch": 1, "start": 1, "image_digest": "sha256:1",
        }))
        .unwrap()
    }

    #[test]
    fn a_refusal_names_the_owners_and_the_alternatives() {
        let all =
            [vm("a", None), vm("b", Some("x")), vm("c", Some("x")), vm("d", Some("x")), vm("e", Some("x"))];
        let text = refusal("shop", &all).to_text();
        for part in
            ["a of no application; b, c, d and 1 more of the application \"x\"", "name: x", "--take-over"]
        {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert!(!refusal("shop", &all[..1]).to_text().contains("name:"));
    }
}
