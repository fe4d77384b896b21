//! Names that follow from those in a file.

pub use blixard_api::docker_names::plain;

/// The name that `docker compose build` gives an image that has none.
pub fn usual_image(app: &str, service: &str) -> String {
    format!("{app}-{service}")
}
