//! Names that follow from those in a file.

pub use blixard_api::docker_names::plain;

/// The name that `docker compose build` gives an image that has none.
pub fn usual_image(app: &str, service: &str) -> String {
    format!("{app}-{service}")
}

/// The name that Docker Compose gives a project.
pub fn docker_project(name: &str) -> String {
    let name = name.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c), "");
    name.trim_start_matches(['-', '_']).to_owned()
}
