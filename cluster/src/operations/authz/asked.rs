//! What a request asks for. Its action comes from the declaration of its endpoint.

use blixard_api::endpoint::{Declaration, Property};
use blixard_api::{ProjectName, ProjectStr};
use blixard_policy::{Action, Kind};

/// An action on an object.
#[derive(Debug, Clone)]
pub struct Asked {
    endpoint: Option<&'static Declaration>,
    pub(super) action: Action,
    /// The project in the path, or empty.
    pub(super) project: ProjectName,
    /// The name in the path, or empty.
    pub(super) name: String,
    /// See [`Self::with_suffix`].
    suffix: Option<String>,
    /// Whether the method is one that changes nothing.
    pub(super) is_safe: bool,
}

impl Asked {
    /// A request to an endpoint.
    pub fn new(endpoint: &'static Declaration, project: &ProjectStr, name: &str) -> Self {
        let undeclared = Self::undeclared(endpoint.method.is_safe(), project, name);
        Self { endpoint: Some(endpoint), action: endpoint.action, ..undeclared }
    }

    /// A request that no endpoint declares. Its action is `other`, which only admins of the cluster may take.
    pub fn undeclared(is_safe: bool, project: &ProjectStr, name: &str) -> Self {
        let (project, name) = (project.to_owned(), name.to_owned());
        Self { endpoint: None, action: Action::Other, project, name, suffix: None, is_safe }
    }

    /// Adds what follows a colon in the name of a read, if it is no declared verb. The name of a kernel may
    /// have a colon. Objects whose names policies can see have none, so for them it is an undeclared action.
    #[must_use]
    pub fn with_suffix(self, suffix: &str) -> Self {
        let stays = suffix.is_empty() || matches!(self.action.kind(), Kind::Cluster | Kind::Scope);
        let action = if stays { self.action } else { Action::Other };
        Self { action, suffix: Some(suffix.to_owned()), ..self }
    }

    /// The only endpoint that may serve the request.
    pub fn endpoint(&self) -> Option<&'static Declaration> {
        self.endpoint
    }

    /// The action.
    pub fn action(&self) -> Action {
        self.action
    }

    /// The project and the whole name.
    pub fn object(&self) -> (ProjectName, String) {
        let whole = self.suffix.as_ref().map(|suffix| format!("{}:{suffix}", self.name));
        (self.project.clone(), whole.unwrap_or_else(|| self.name.clone()))
    }

    /// Whether the caller shows a join token instead of an API token.
    pub fn takes_join_token(&self) -> bool {
        self.endpoint.is_some_and(|endpoint| endpoint.properties.contains(&Property::JoinToken))
    }
}
