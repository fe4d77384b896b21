//! The Cedar schema that follows from the actions.

use crate::{Action, Group};

const ENTITIES: &str = "
entity Role;
entity Token, User in [Role] {
    name: String, viewerOf: Set<String>, operatorOf: Set<String>, adminOf: Set<String>
};
entity Cluster, Project { project: String, name: String } tags String;
entity Vm, Volume, Network, Job, Application, Secret in [Project] {
    project: String, name: String
} tags String;
";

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
    [ENTITIES.to_owned()].into_iter().chain(groups).chain(actions).collect()
}
