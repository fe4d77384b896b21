//! Principals and resources, and their form for Cedar.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::net::IpAddr;
use std::sync::LazyLock;

use blixard_api::docker_socket;
use blixard_api::rights::{Rights, Role};
use blixard_api::{ProjectName, ProjectStr};
use cedar_policy::{
    Context, Entities, Entity, EntityId, EntityTypeName, EntityUid, Request, RestrictedExpression,
};

use crate::{Action, Kind};

/// Parsing the name of a type takes longer than a whole decision.
static TYPES: LazyLock<HashMap<&str, EntityTypeName>> = LazyLock::new(|| {
    let names = "Action Role Token User Cluster Project".split(' ').chain(crate::schema::object_types());
    names.filter_map(|name| Some((name, name.parse().ok()?))).collect()
});

fn uid(kind: &str, id: &str) -> Result<EntityUid, String> {
    let kind = TYPES.get(kind).ok_or_else(|| format!("{kind} is not an entity type"))?;
    Ok(EntityUid::from_type_name_and_id(kind.clone(), EntityId::new(id)))
}

fn text(text: &str) -> RestrictedExpression {
    RestrictedExpression::new_string(text.to_owned())
}

/// Who sends a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Principal {
    /// Whether it is the holder of a token, and not a user of a node's host.
    pub is_token: bool,
    /// Name of the token or the user.
    pub name: String,
    /// The roles. Their rights are combined.
    pub rights: Vec<Rights>,
    /// The address of the client, if it came over the network.
    pub address: Option<IpAddr>,
}

impl Principal {
    /// Whether it is an admin of the whole cluster.
    pub fn is_admin(&self) -> bool {
        self.rights.iter().any(|rights| rights.allow_everywhere(Role::Operator))
    }

    /// Whether it is a VM that calls through Docker's socket.
    pub fn is_vm(&self) -> bool {
        self.is_token && self.name.starts_with(docker_socket::CALLER_PREFIX)
    }

    /// Whether any policy could permit the request. None gives a VM more than its socket does.
    pub(crate) fn can_be_permitted(&self, action: Action, resource: &Resource) -> bool {
        let gives = |rights: &Rights| {
            rights.projects.contains(&resource.project)
                && docker_socket::actions(rights.role).any(|given| given == action)
        };
        !self.is_vm() || action.group() == crate::Group::Public || self.rights.iter().any(gives)
    }

    fn entity(&self) -> Result<Entity, String> {
        let projects = |role| {
            let enough = self.rights.iter().filter(|rights| rights.role >= role);
            RestrictedExpression::new_set(enough.flat_map(|rights| &rights.projects).map(|name| text(name)))
        };
        let attributes = [
            ("name".to_owned(), text(&self.name)),
            ("viewerOf".to_owned(), projects(Role::Viewer)),
            ("operatorOf".to_owned(), projects(Role::User)),
            ("adminOf".to_owned(), projects(Role::Admin)),
        ];
        // An operator of the whole cluster can create any token, and so is an admin.
        let roles = [(Role::Viewer, "viewer"), (Role::User, "user"), (Role::Operator, "admin")].into_iter();
        let roles = roles.filter(|(role, _)| self.rights.iter().any(|rights| rights.allow_everywhere(*role)));
        let roles: Vec<EntityUid> = roles.map(|(_, name)| uid("Role", name)).collect::<Result<_, _>>()?;
        let own = uid(if self.is_token { "Token" } else { "User" }, &self.name)?;
        Entity::new_with_tags(own, attributes, roles, []).map_err(|error| error.to_string())
    }
}

/// What a request is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resource {
    kind: Kind,
    /// See [`Self::any`].
    pub(crate) is_any: bool,
    /// Its project. Empty for the cluster.
    pub project: ProjectName,
    /// Its name. Empty for the cluster.
    pub name: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
}

impl Resource {
    /// The resource of an action. `project` and `name` are ignored if its kind does not use them.
    pub fn of(action: Action, project: &ProjectStr, name: &str) -> Self {
        let (kind, project, name) = match action.kind() {
            Kind::Cluster => (Kind::Cluster, ProjectStr::NONE, ""),
            Kind::Scope if project.is_empty() => (Kind::Cluster, ProjectStr::NONE, ""),
            Kind::Project | Kind::Scope => (Kind::Project, project, project.as_str()),
            kind => (kind, project, name),
        };
        let (project, name) = (project.to_owned(), name.to_owned());
        Self { kind, is_any: false, project, name, labels: BTreeMap::new() }
    }

    /// All objects that have these labels, now or later. An action is permitted only if no name and no
    /// further label can change that.
    pub fn any(action: Action, project: &ProjectStr, labels: &BTreeMap<String, String>) -> Self {
        Self { is_any: true, labels: labels.clone(), ..Self::of(action, project, "*") }
    }

    /// Whether this is the entity of an object with the same kind and project.
    pub(crate) fn is_like(&self, kind: &str, id: &str) -> bool {
        kind == self.kind.types() && id.split_once('/').is_some_and(|(project, _)| self.project == project)
    }

    fn id(&self) -> String {
        match self.kind {
            Kind::Cluster => "cluster".to_owned(),
            Kind::Project => self.project.to_string(),
            _ => format!("{}/{}", self.project, self.name),
        }
    }

    fn entity(&self) -> Result<Entity, String> {
        let attributes = [("project".to_owned(), text(&self.project)), ("name".to_owned(), text(&self.name))];
        let is_inside = !matches!(self.kind, Kind::Cluster | Kind::Project);
        let project = is_inside.then(|| uid("Project", &self.project)).transpose()?;
        let tags = self.labels.iter().map(|(key, value)| (key.clone(), text(value)));
        Entity::new_with_tags(uid(self.kind.types(), &self.id())?, attributes, project, tags)
            .map_err(|error| error.to_string())
    }
}

impl fmt::Display for Resource {
    /// As policies write it: `Vm::"shop/web"`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}::{:?}", self.kind.types(), self.id())
    }
}

/// A request for Cedar, and the entities that it names.
pub(crate) fn request(
    principal: &Principal,
    action: Action,
    resource: &Resource,
) -> Result<(Request, Entities), String> {
    let address = principal.address.map(|address| address.to_canonical().to_string());
    let address = address.map(|address| ("address".to_owned(), RestrictedExpression::new_ip(address)));
    let context = Context::from_pairs(address).map_err(|error| error.to_string())?;
    let group = uid("Action", action.group().name())?;
    let action = Entity::new_no_attrs(uid("Action", action.name())?, [group].into());
    let (principal, resource) = (principal.entity()?, resource.entity()?);
    let request = Request::new(principal.uid(), action.uid(), resource.uid(), context, None);
    let entities = Entities::from_entities([principal, action, resource], None);
    Ok((request.map_err(|error| error.to_string())?, entities.map_err(|error| error.to_string())?))
}
