//! The Cedar schema that follows from the actions.

use std::collections::BTreeSet;

use crate::{Action, Group};

const ENTITIES: &str = "
entity Role;
entity Token, User in [Role] {
    name: String, viewerOf: Set<String>, operatorOf: Set<String>, adminOf: Set<String>
};
entity Cluster, Project { project: String, name: String } tags String;
entity OBJECTS in [Project] {
    project: String, name: String
} tags String;
";

/// The entity types of the objects in a project.
pub(crate) fn object_types() -> BTreeSet<&'static str> {
    let all = Action::ALL.iter().flat_map(|action| action.kind().types().split(", "));
    all.filter(|name| !["Cluster", "Project"].contains(name)).collect()
}

/// The schema against which policies are validated.
pub(crate) fn schema() -> String {
    let groups = Group::ALL.map(|group| format!("action \"{}\";\n", group.name()));
    let actions = Action::ALL.iter().map(|action| {
        format!(
            "action \"{action}\" in [\"{}\"] appliesTo {{ principal: [Token, User], resource: [{}], \
             context: {{ address?: ipaddr }} }};\n",
            action.group().name(),
            action.kind().types(),
        )
    });
    [ENTITIES.replace("OBJECTS", &Vec::from_iter(object_types()).join(", "))]
        .into_iter()
        .chain(groups)
        .chain(actions)
        .collect()
}
