//! Orders the services of a file by their dependencies.

use std::collections::HashMap;

use super::tree::{Problem, problem};
use super::wanted::ComposeService;

/// Puts each service behind those that it waits for, and otherwise keeps the order of the file.
///
/// # Errors
/// A service waits for one that does not exist, or for itself, or two have VMs of the same name.
pub fn sort(services: Vec<ComposeService>) -> Result<Vec<ComposeService>, Problem> {
    let mut owners = HashMap::new();
    for service in &services {
        for vm in &service.vms {
            if let Some(other) = owners.insert(vm, &service.name) {
                let text = format!("{} and {other} would both have a VM {vm:?}; rename one", service.name);
                return Err(problem(service.line, text));
            }
        }
    }
    let place: HashMap<String, usize> =
        services.iter().enumerate().map(|(at, service)| (service.name.clone(), at)).collect();
    let mut waits = vec![0_usize; services.len()];
    let mut followers = vec![vec![]; services.len()];
    for ((at, service), waits) in services.iter().enumerate().zip(&mut waits) {
        for after in &service.after {
            let first = place.get(&after.service).and_then(|first| followers.get_mut(*first));
            let Some(first) = first else {
                let text =
                    format!("{} depends on {:?}, which is not in the file", service.name, after.service);
                return Err(problem(service.line, text));
            };
            first.push(at);
            *waits += 1;
        }
    }
    let mut free: std::collections::BTreeSet<usize> =
        waits.iter().enumerate().filter(|(_, waits)| **waits == 0).map(|(at, _)| at).collect();
    let mut left: Vec<Option<ComposeService>> = services.into_iter().map(Some).collect();
    let mut sorted = vec![];
    while let Some(at) = free.pop_first() {
        sorted.extend(left.get_mut(at).and_then(Option::take));
        for follower in followers.get(at).into_iter().flatten() {
            let Some(waits) = waits.get_mut(*follower) else { continue };
            *waits = waits.saturating_sub(1);
            if *waits == 0 {
                free.insert(*follower);
            }
        }
    }
    match left.into_iter().flatten().next() {
        None => Ok(sorted),
        Some(service) => {
            Err(problem(service.line, format!("{} depends on itself through other services", service.name)))
        }
    }
}
