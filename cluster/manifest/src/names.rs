//! Names that follow from those in a file.

pub use blixard_api::docker_names::plain;
use sha2::{Digest, Sha256};

/// What remains of a name that is too long. A digest and the highest number of a replica fit behind it.
const KEPT_LETTERS: usize = 49;

/// What the names of a service's VMs have before their number. Names of containers can be longer.
pub fn series(app: &str, service: &str) -> String {
    let whole = format!("{app}-{}-", plain(service));
    if blixard_api::check_name(&format!("{whole}1"), false).is_ok() {
        return whole;
    }
    let kept: String = whole.chars().take(KEPT_LETTERS).collect();
    let digest: String = blixard_util::hex::of(&Sha256::digest(&whole)).chars().take(8).collect();
    format!("{kept}-{digest}-")
}

/// The name that `docker compose build` gives an image that has none.
pub fn usual_image(app: &str, service: &str) -> String {
    format!("{app}-{service}")
}

/// The name that Docker Compose gives a project.
pub fn docker_project(name: &str) -> String {
    let name = name.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c), "");
    name.trim_start_matches(['-', '_']).to_owned()
}
