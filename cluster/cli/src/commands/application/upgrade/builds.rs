//! Finds the builds of a project among the common images, where version 0.1.0 has stored them.

use blixard_api::application_spec::ApplicationSpec;
use blixard_api::image::COMMON;
use blixard_api::{DEFAULT_PROJECT, ProjectStr};
use blixard_manifest::wanted::Wanted;
use blixard_workflow::plan::present::{Images, short};

/// The name that such a build has.
fn common_name(project: &ProjectStr, image: &str) -> String {
    let name = short(image);
    if project == DEFAULT_PROJECT { name } else { format!("build.local/{project}/{}", name.to_lowercase()) }
}

/// The name under which the cluster has an image, which may be a build with a [`common_name`].
pub fn stored_name(project: &ProjectStr, image: &str, images: &Images) -> String {
    let is_own = images.named(image).is_some_and(|found| found.project != COMMON);
    let built = images.named(&common_name(project, image)).filter(|_| !is_own && project != DEFAULT_PROJECT);
    built.map_or(image, |built| built.name.as_str()).to_owned()
}

/// The application with the names under which the cluster has its builds.
pub fn with_builds(project: &ProjectStr, wanted: &Wanted, images: &Images) -> ApplicationSpec {
    let mut application = wanted.spec();
    for entry in application.services.iter_mut().chain(&mut application.jobs) {
        entry.spec.image = stored_name(project, &entry.spec.image, images);
    }
    application
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_project_uses_its_build_among_the_common_images_until_it_has_its_own() {
        let image = |project: &str, name: &str| {
            let view = json!({
                "name": name, "project": project, "digest": "", "size_bytes": 1, "fs": "erofs",
                "created_at_ms": 1, "config": {},
            });
            serde_json::from_value(view).unwrap()
        };
        let mut images =
            Images(vec![image(COMMON, "web"), image(COMMON, &common_name("prod".into(), "web:latest"))]);
        assert_eq!(stored_name("prod".into(), "web", &images), "build.local/prod/web");
        assert_eq!(stored_name("staging".into(), "web", &images), "web");
        images.0.push(image("prod", "web"));
        assert_eq!(stored_name("prod".into(), "web", &images), "web");
    }
}
