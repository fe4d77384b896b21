//! The names and tags of templates. `app:v1` is the image `app:v1`, and `app:default` is the image `app`.

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use blixard_api::endpoint;
use blixard_api::reference::Reference;
use blixard_api::vm::{Phase, VmView};
use blixard_workflow::wait::DONE_TIME;
use serde::Deserialize;
use serde_json::{Value, json};

use super::built::{self, Built};
use crate::body::JsonBody;
use crate::caller::Caller;
use crate::control::template::{untagged, vm_named};
use crate::control::view::vm_ref;
use crate::error::Error;

pub const DEFAULT_TAG: &str = "default";
/// Most tags in one request.
const TAGS_MAX: usize = 32;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tags {
    #[serde(alias = "target")]
    name: String,
    tags: Vec<String>,
}

/// The template and the tag in a name.
pub fn split(name: &str) -> (&str, Option<&str>) {
    let tagged = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    tagged.map_or((name, None), |(template, tag)| (template, Some(tag)))
}

/// The names of the images for these tags.
pub fn with_tags(template: &str, tags: &[String]) -> Result<Vec<String>, Error> {
    if tags.len() > TAGS_MAX {
        return Err(Error::invalid(format!("a request can have at most {TAGS_MAX} tags")));
    }
    let one = |tag: &String| match untagged(&format!("{template}:{tag}")).parse::<Reference>() {
        Ok(image) if image.digest.is_none() && !is_provisional(&image.name()) => Ok(image.name()),
        Ok(_) => Err(Error::invalid("a template cannot be called build or sha256, or have a digest")),
        Err(error) => Err(Error::invalid(error.to_string())),
    };
    tags.iter().map(one).collect()
}

/// Whether the builder or the cluster has given an image this name, because it had no other.
fn is_provisional(name: &str) -> bool {
    ["build", "sha256"].contains(&split(name).0)
}

/// The images of a template.
async fn images_of(caller: &Caller, template: &str) -> Result<Vec<Built>, Error> {
    let template = template.parse::<Reference>().map_or_else(|_| template.into(), |image| image.name());
    let mut all = Built::list(caller).await?;
    all.retain(|it| split(&it.image.name).0 == template && !is_provisional(&it.image.name));
    Ok(all)
}

fn missing(name: &str) -> Error {
    Error::not_found(format!("template {name:.255} was not found"))
}

/// Gives an image these names, and removes what only their earlier images needed.
pub async fn assign(caller: &Caller, built: &Built, names: &[String]) -> Result<(), Error> {
    for name in names {
        let earlier = Built::find(caller, name).await?;
        caller.client.tag_image(&caller.project, &built.image.name, name).await?;
        if let Some(earlier) = earlier {
            release(caller, &earlier).await;
        }
    }
    Ok(())
}

/// Removes the provisional names of a build, and its snapshot if it has no other name. The cluster keeps an
/// image that a sandbox uses, until `blixard image prune`.
pub async fn release(caller: &Caller, built: &Built) {
    remove_snapshot_unless_named(caller, built, None).await.ok();
    let is_same = |it: &Built| it.image.digest == built.image.digest && it.image.config == built.image.config;
    for other in Built::list(caller).await.unwrap_or_default() {
        if is_same(&other) && is_provisional(&other.image.name) {
            caller.client.delete_image(&caller.project, &other.image.name).await.ok();
        }
    }
}

/// `leaving` is a name that does not count.
async fn remove_snapshot_unless_named(
    caller: &Caller,
    built: &Built,
    leaving: Option<&str>,
) -> Result<(), Error> {
    let Some(snapshot) = built.snapshot(caller).await? else { return Ok(()) };
    let keeps = |other: &Built| {
        let name = other.image.name.as_str();
        !is_provisional(name) && Some(name) != leaving && other.snapshot_name() == snapshot.name
    };
    if !Built::list(caller).await?.iter().any(keeps) {
        // The image of a sandbox cannot be removed, and the template that stays needs its snapshot.
        if let Some(name) = leaving {
            let all = caller.client.call(endpoint::ListVms.at([&caller.project])).await?.items;
            let uses = |vm: &&VmView| vm.id != snapshot.id && vm.image_digest == snapshot.image_digest;
            if let Some(vm) = all.iter().find(uses) {
                return Err(Error::conflict(format!("{} uses the template {name}; kill it first", vm.name)));
            }
        }
        let id = snapshot.id.to_string();
        caller.client.call(endpoint::DeleteVm.at((&caller.project, &id))).await?;
        vm_ref(caller, &id).wait_gone(DONE_TIME).await?;
    }
    Ok(())
}

async fn remove(caller: &Caller, images: Vec<Built>) -> Result<(), Error> {
    for built in images {
        remove_snapshot_unless_named(caller, &built, Some(&built.image.name)).await?;
        caller.client.delete_image(&caller.project, &built.image.name).await?;
        release(caller, &built).await;
    }
    Ok(())
}

/// Removes a template with all its tags. Returns whether it has existed.
pub async fn delete(caller: &Caller, template: &str) -> Result<bool, Error> {
    let images = images_of(caller, template).await?;
    let has_existed = !images.is_empty();
    remove(caller, images).await.map(|()| has_existed)
}

/// Any image and any suspended VM is a template too.
pub async fn exists(caller: Caller, Path(alias): Path<String>) -> Result<Json<Value>, Error> {
    let name = untagged(&alias);
    let is_found = built::image(&caller, name).await?.is_some()
        || !images_of(&caller, &alias).await?.is_empty()
        || vm_named(&caller, name).await?.is_some_and(|vm| vm.phase == Phase::Suspended);
    let answer = json!({ "templateID": split(name).0, "public": false });
    is_found.then_some(Json(answer)).ok_or_else(|| missing(&alias))
}

pub async fn tags(caller: Caller, Path(template): Path<String>) -> Result<Json<Vec<Value>>, Error> {
    let entry = |Built { image, build, .. }: Built| {
        let tag = split(&image.name).1.unwrap_or(DEFAULT_TAG);
        json!({ "tag": tag, "buildID": build, "createdAt": blixard_api::moment::show(image.created_at_ms) })
    };
    let all: Vec<Value> = images_of(&caller, &template).await?.into_iter().map(entry).collect();
    if all.is_empty() { Err(missing(&template)) } else { Ok(Json(all)) }
}

pub async fn add_tags(
    caller: Caller,
    JsonBody(Tags { name, tags }): JsonBody<Tags>,
) -> Result<(StatusCode, Json<Value>), Error> {
    let names = with_tags(split(&name).0, &tags)?;
    let built = Built::find(&caller, untagged(&name)).await?.ok_or_else(|| missing(&name))?;
    assign(&caller, &built, &names).await?;
    Ok((StatusCode::CREATED, Json(json!({ "buildID": built.build, "tags": tags }))))
}

pub async fn remove_tags(caller: Caller, JsonBody(wanted): JsonBody<Tags>) -> Result<StatusCode, Error> {
    let (names, mut images) =
        (with_tags(&wanted.name, &wanted.tags)?, images_of(&caller, &wanted.name).await?);
    if images.is_empty() {
        return Err(missing(&wanted.name));
    }
    images.retain(|built| names.contains(&built.image.name));
    remove(&caller, images).await.map(|()| StatusCode::NO_CONTENT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_become_names_of_images() {
        let names = |template, tags: &[&str]| {
            with_tags(template, &tags.iter().map(ToString::to_string).collect::<Vec<_>>()).ok()
        };
        assert_eq!(names("my_app", &["default", "V1.2"]).unwrap(), ["my_app", "my_app:V1.2"]);
        for (template, tag) in [("App", "a"), ("app", "a b"), ("build", "0a1b"), ("", "default")] {
            assert_eq!(names(template, &[tag]), None, "{template}:{tag}");
        }
    }
}
