//! Decides which services of a compose project wait for which.

use std::collections::{HashMap, HashSet};

use blixard_api::application_spec::{After, Until};

use super::fields::truth;
use super::model::project::Model;
use super::model::short_form::implied;
use super::order::sort;
use super::tree::Problem;
use super::wanted::ComposeService;

/// Lets no service wait for one whose profile is off. A service that requires such a one cannot be applied.
///
/// # Errors
/// `required` is not a truth value.
pub fn leave_out_inactive(services: &mut [ComposeService], model: &Model) -> Result<(), Problem> {
    let off: HashSet<&str> = model.inactive.iter().map(|service| service.key.as_str()).collect();
    let nodes: HashMap<&str, _> =
        model.active.iter().map(|entry| (entry.key.as_str(), &entry.node)).collect();
    for service in services {
        for other in nodes.get(service.name.as_str()).into_iter().flat_map(|node| node.section("depends_on"))
        {
            let is_required = other.node.get("required").map_or(Ok(true), |node| truth(node, "required"))?;
            if is_required && off.contains(other.key.as_str()) {
                let what = "is needed, but its profile is off; use --profile, or add `required: false`";
                service.refusals.push((other.line, format!("the service {} {what}", other.key)));
            }
        }
        service.after.retain(|after| !off.contains(after.service.as_str()));
    }
    Ok(())
}

/// Orders the services by `depends_on`, and by fields such as `links` that imply it.
///
/// # Errors
/// See [`sort`].
pub fn sorted(services: Vec<ComposeService>, model: &Model) -> Result<Vec<ComposeService>, Problem> {
    let nodes: HashMap<&str, _> =
        model.active.iter().map(|entry| (entry.key.as_str(), &entry.node)).collect();
    let present: HashSet<&str> = services.iter().map(|service| service.name.as_str()).collect();
    let mut linked = services.clone();
    for service in &mut linked {
        let mut known: HashSet<String> = service.after.iter().map(|after| after.service.clone()).collect();
        for (name, _) in nodes.get(service.name.as_str()).copied().map(implied).unwrap_or_default() {
            if present.contains(name) && known.insert(name.to_owned()) {
                service.after.push(After { service: name.to_owned(), until: Until::Ready, optional: false });
            }
        }
    }
    // Services that link each other can start in any order.
    sort(linked).or_else(|_| sort(services))
}
