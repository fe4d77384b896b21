//! Which networks may reach each other. Pure.

use std::collections::{BTreeMap, BTreeSet};

use blixard_api::network::{NetworkView, split_name};
use blixard_api::{ProjectName, ProjectStr};
use serde::{Deserialize, Serialize};

/// The project and the name of a network.
pub type Network<'a> = (&'a ProjectStr, &'a str);

/// The permissions between networks: by project and name of a network, the others that may reach it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reach(BTreeMap<ProjectName, BTreeMap<String, BTreeSet<(ProjectName, String)>>>);

impl Reach {
    /// Notes who may reach a network, at all ports or at some. Returns whether this changed anything.
    pub fn set(&mut self, view: &NetworkView) -> bool {
        let allowed = view.allowed.iter().chain(view.allowed_ports.keys());
        let callers = allowed.map(|name| split_name(&view.project, name));
        let callers: BTreeSet<_> = callers.map(|(project, name)| (project.into(), name.into())).collect();
        if callers.is_empty() {
            return self.remove((&view.project, &view.name));
        }
        let networks = self.0.entry(view.project.clone()).or_default();
        networks.insert(view.name.clone(), callers.clone()) != Some(callers)
    }

    /// Forgets a network. Returns whether others could reach it.
    pub fn remove(&mut self, (project, name): Network<'_>) -> bool {
        let Some(networks) = self.0.get_mut(project) else { return false };
        let was_there = networks.remove(name).is_some();
        if networks.is_empty() {
            self.0.remove(project);
        }
        was_there
    }

    /// Whether the VMs of `from` may connect to those of `to`.
    pub fn allows(&self, from: Network<'_>, to: Network<'_>) -> bool {
        let callers = || self.0.get(to.0).and_then(|networks| networks.get(to.1));
        from == to || callers().is_some_and(|callers| includes(callers, from))
    }

    /// Whether they may connect to some network of a project.
    pub fn allows_some(&self, from: Network<'_>, project: &ProjectStr) -> bool {
        let mut networks = self.0.get(project).into_iter().flat_map(BTreeMap::values);
        from.0 == project || networks.any(|callers| includes(callers, from))
    }
}

fn includes(callers: &BTreeSet<(ProjectName, String)>, (project, name): Network<'_>) -> bool {
    callers.contains(&(project.to_owned(), name.to_owned()))
}
