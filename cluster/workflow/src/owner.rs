//! VMs of other applications that have a name from the file.

use std::collections::{BTreeMap, HashSet};

use blixard_api::Client;
use blixard_api::application::APP_LABEL as APP;
use blixard_api::rollout::progress::Order;
use blixard_api::vm::VmView;
use blixard_api::{ProjectStr, endpoint};
use futures::future::join_all;

use crate::REQUESTS_AT_ONCE;
use crate::error::{Error, Kind, unless};

/// Most owners that an error names.
const NAMED_MAX: usize = 3;

/// The VMs that have a name from the file, and are not among the application's `own` ones.
///
/// # Errors
/// There are such VMs, and they may not be taken over.
pub async fn taken_over(
    client: &Client,
    project: &ProjectStr,
    order: &Order,
    own: &[VmView],
) -> Result<Vec<VmView>, Error> {
    let own: HashSet<&String> = own.iter().map(|vm| &vm.name).collect();
    let unknown: Vec<&String> = order.application.vms().filter(|name| !own.contains(name)).collect();
    let mut others = vec![];
    for names in unknown.chunks(REQUESTS_AT_ONCE) {
        let requests: Vec<_> =
            names.iter().map(|name| client.call(endpoint::GetVm.at((project, name)))).collect();
        for (found, name) in join_all(requests).await.into_iter().zip(names) {
            // The name may be the beginning of an id.
            others.extend(unless(404, found)?.filter(|view| view.name == **name));
        }
    }
    // A rollout that is under way may have created them since the list was read.
    let are_own = others.iter().all(|vm| vm.spec.labels.get(APP) == Some(&order.application.name));
    if are_own || order.options.take_over {
        Ok(others)
    } else {
        Err(refusal(&order.application.name, &others))
    }
}

fn refusal(app: &str, others: &[VmView]) -> Error {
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
    Error::State {
        message: format!("VMs with names from the file exist already: {}", all.join("; ")),
        suggestion: format!(
            "other names. {same}To change these VMs and make them part of {app:?}: --take-over"
        ),
        kind: Kind::Conflict,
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

    fn text(vms: &[VmView]) -> String {
        let body = blixard_api::rollout::RolloutError::from(refusal("shop", vms)).body;
        body.message + &body.suggestion.unwrap()
    }

    #[test]
    fn a_refusal_names_the_owners_and_the_alternatives() {
        let all =
            [vm("a", None), vm("b", Some("x")), vm("c", Some("x")), vm("d", Some("x")), vm("e", Some("x"))];
        let of_all = text(&all);
        for part in
            ["a of no application; b, c, d and 1 more of the application \"x\"", "name: x", "--take-over"]
        {
            assert!(of_all.contains(part), "{part}: {of_all}");
        }
        assert!(!text(&all[..1]).contains("name:"));
    }
}
