//! Takes the steps of a build, and carries them out in a task that outlives the request.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::Path;
use axum::http::StatusCode;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use blixard_api::image::Credentials;
use blixard_api::reference::Reference;
use blixard_api::update::UpdateOptions;
use blixard_api::vm::VmView;
use blixard_build::dockerfile::Dockerfile;
use blixard_build::{Builder, CONTEXT, Log, Recipe};
use serde::Deserialize;
use serde_json::json;

use super::built::{self, Built};
use super::job::{self, Job, Reason, Status};
use super::log::Filter;
use super::steps::{self, Step, Translation};
use super::{names, quoting, uploads};
use crate::body::JsonBody;
use crate::caller::Caller;
use crate::control::options::{self, Others};
use crate::control::template;
use crate::error::Error;

/// Longest time of a build. Its client may be gone.
const BUILD_TIME: Duration = Duration::from_secs(3600);
/// Bytes of output that may wait.
const PIPE_BYTES: usize = 64 << 10;

/// Moves the path `$3` of the archive `$1` into the folder `$2`.
const UNPACK: &str = r#"
[ -e "$1" ] || { echo "they were not uploaded" >&2; exit 1; }
rm -rf /work/files "$2"
mkdir /work/files "$2"
tar -xpf "$1" --no-same-owner -C /work/files
mv "/work/files/$3" "$2/"
"#;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Definition {
    from_image: Option<String>,
    from_template: Option<String>,
    from_image_registry: Option<Registry>,
    force: Option<bool>,
    steps: Option<Vec<Step>>,
    start_cmd: Option<String>,
    ready_cmd: Option<String>,
    #[serde(flatten)]
    others: Others,
}

#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "lowercase", rename_all_fields = "camelCase")]
enum Registry {
    #[serde(rename = "registry")]
    Password {
        username: String,
        password: String,
    },
    Gcp {
        service_account_json: String,
    },
    Aws {},
}

/// A definition that was checked.
struct Plan {
    translation: Translation,
    dockerfile: Dockerfile,
    recipe: Recipe,
}

pub async fn begin(
    caller: Caller,
    Path((_, build)): Path<(String, String)>,
    definition: Result<JsonBody<Definition>, Error>,
) -> Result<StatusCode, Error> {
    let (vm, job) =
        Job::find(&caller, job::builder_id(&build)?).await?.ok_or_else(|| job::missing(&build))?;
    if job.status != Status::Waiting {
        return Err(Error::conflict(format!("build {build} has begun already")));
    }
    let planned = async { plan(&caller, &job, &job::build_id(vm.id), definition?.0).await }.await;
    let plan = match planned {
        Ok(plan) => plan,
        Err(error) => {
            // The SDKs repeat only a request that the gateway could not carry out.
            if error.status.is_client_error() {
                Builder::of(&caller.client, &vm).remove().await.ok();
            }
            return Err(error);
        }
    };
    let job = Job { status: Status::Building, ..job };
    // Of two such requests, only one begins the build.
    let options = UpdateOptions { if_generation: Some(vm.generation), ..UpdateOptions::default() };
    let patch = json!({ "spec": job.patch(blixard_build::TTL_MS) });
    caller.client.update_vm(&caller.project, &vm.id.to_string(), &patch, options).await?;
    tokio::spawn(run(caller, vm, job, plan));
    Ok(StatusCode::ACCEPTED)
}

async fn plan(caller: &Caller, job: &Job, build: &str, definition: Definition) -> Result<Plan, Error> {
    options::refuse_others(&definition.others)?;
    let (base, parent) = base(caller, &definition).await?;
    let user = parent.as_ref().map(|parent| steps::checked_user(&parent.image.config.user)).transpose()?;
    let translation = steps::translate(&base.name(), user, &definition.steps.unwrap_or_default(), build)?;
    let mut recipe = Recipe { no_cache: definition.force == Some(true), ..Recipe::default() };
    recipe.args.extend(translation.has_newline.then(|| (quoting::NEWLINE.into(), "\n".into())));
    let inherited = parent.iter().flat_map(|parent| &parent.build_env);
    let build_env: BTreeSet<&str> =
        translation.build_env.iter().chain(inherited).map(String::as_str).collect();
    let build_env = Vec::from_iter(build_env).join(",");
    let (start, ready) = match (definition.start_cmd, definition.ready_cmd, parent) {
        (None, None, Some(parent)) => (parent.start, parent.ready),
        (start, ready, _) => (start, ready),
    };
    let labels = [
        (built::BUILD, Some(build.to_owned())),
        (built::BUILD_ENV, Some(build_env)),
        (built::VCPUS, job.vcpus.map(|it| it.to_string())),
        (built::MEMORY, job.memory_mib.map(|it| it.to_string())),
        (built::START, start.map(|command| BASE64_STANDARD.encode(command))),
        (built::READY, ready.map(|command| BASE64_STANDARD.encode(command))),
    ];
    // An empty value replaces that of the base.
    recipe.labels.extend(labels.map(|(name, value)| (name.to_owned(), value.unwrap_or_default())));
    let (username, password) = match definition.from_image_registry {
        None => Default::default(),
        Some(Registry::Password { username, password }) => (username, password),
        Some(Registry::Gcp { service_account_json }) => ("_json_key".into(), service_account_json),
        Some(Registry::Aws {}) => {
            let advice = "give the user AWS and the output of `aws ecr get-login-password` with the image";
            return Err(Error::unsupported("access keys of AWS", advice));
        }
    };
    if !username.is_empty() {
        recipe.credentials.insert(base.registry, Credentials::Password { username, password });
    }
    let dockerfile = Dockerfile::parse(&translation.text, &recipe.args).map_err(Error::invalid)?;
    Ok(Plan { translation, dockerfile, recipe })
}

/// The image to begin with, and the template that it is.
async fn base(caller: &Caller, definition: &Definition) -> Result<(Reference, Option<Built>), Error> {
    let default = caller.gateway.settings.template.as_deref();
    let (name, parent) = match (definition.from_image.as_deref(), definition.from_template.as_deref()) {
        (Some(image), None) => (image, None),
        (None, Some(name)) => {
            let name = template::untagged(name);
            let name = default.filter(|_| name == template::DEFAULT).unwrap_or(name);
            let missing =
                || Error::not_found(format!("the project has no image for the template {name:.255}"));
            (name, Built::of(built::image(caller, name).await?.ok_or_else(missing)?))
        }
        _ => return Err(Error::invalid("a template needs either fromImage or fromTemplate")),
    };
    Ok((name.parse::<Reference>().map_err(|error| Error::invalid(error.to_string()))?, parent))
}

async fn run(caller: Caller, vm: VmView, job: Job, plan: Plan) {
    let (builder, id) = (Builder::of(&caller.client, &vm), vm.id.to_string());
    let reason = builder.kept_alive(Box::pin(outcome(&caller, &builder, &job, &plan))).await.err();
    let job = Job { status: if reason.is_some() { Status::Error } else { Status::Ready }, reason, ..job };
    // The next build can have its name and its cache as soon as the client sees the result.
    let name = format!("template-build-{}", id.to_lowercase());
    let patch = json!({ "name": name, "spec": job.patch(job::IDLE_MS), "attachments": { "mounts": null } });
    if let Err(error) = caller.client.update_vm(&caller.project, &id, &patch, UpdateOptions::default()).await
    {
        (caller.gateway.settings.log)(&format!("cannot record the result of the build {id}: {error}"));
    }
}

/// Returns when the builder has stopped, and its log is complete.
async fn outcome(caller: &Caller, builder: &Builder, job: &Job, plan: &Plan) -> Result<(), Reason> {
    let at_base = |error: Error| Reason { message: error.message, step: "base".into() };
    builder.ready(&()).await.map_err(|error| at_base(error.into()))?;
    let ((mut output, unfiltered), (filtered, mut log)) =
        (tokio::io::duplex(PIPE_BYTES), tokio::io::duplex(PIPE_BYTES));
    let mut filter = Filter::new(&plan.translation.origins);
    let work = async move {
        let late = |_| Error::internal(format!("the build took over {} minutes", BUILD_TIME.as_secs() / 60));
        tokio::time::timeout(BUILD_TIME, build(caller, builder, job, plan, &mut output))
            .await
            .map_err(late)?
    };
    let recorded = async move { builder.run_until_end(&mut log).await };
    let (built, (), ()) = tokio::join!(work, filter.copy(unfiltered, filtered), recorded);
    let Err(error) = built else { return Ok(()) };
    let Some(origin) = filter.origin() else { return Err(at_base(error)) };
    // Buildah's message repeats the whole instruction before the cause.
    let cause = error.message.rsplit("\": ").next().filter(|_| error.message.contains("building at STEP"));
    let first = format!("{} failed: {:.1000}", origin.title, cause.unwrap_or(&error.message));
    let lines: Vec<String> = [first].into_iter().chain(filter.tail).collect();
    Err(Reason { message: lines.join("\n"), step: origin.step.clone() })
}

async fn build(
    caller: &Caller,
    builder: &Builder,
    job: &Job,
    plan: &Plan,
    log: Log<'_>,
) -> Result<(), Error> {
    for files in &plan.translation.files {
        let (archive, folder) = (uploads::path(&files.hash)?, format!("{CONTEXT}/{}", files.hash));
        let what = format!("unpack the files for {:?}", files.path);
        builder.script(&what, UNPACK, &[&archive, &folder, &files.path], None, 0).await?;
    }
    // The image gets its names last, so that a failure leaves the earlier template.
    let image = builder.build(&plan.dockerfile, &plan.recipe, log).await?.into_iter().next();
    let built = image.and_then(Built::of).ok_or_else(|| Error::internal("the image has lost its labels"))?;
    let named = async {
        if built.has_commands() {
            built.save_snapshot(caller, log).await?;
        }
        names::assign(caller, &built, &job.names).await
    };
    let named = named.await;
    names::release(caller, &built).await;
    named
}
