//! Creates a sandbox.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::http::{HeaderMap, StatusCode};
use blixard_api::attachments::Attachments;
use blixard_api::expiry::RenewVm;
use blixard_api::health::HealthSpec;
use blixard_api::outbound::ForkOutbound;
use blixard_api::placement::OnNodeLoss;
use blixard_api::sizes::Unstated;
use blixard_api::vm::{CreateVm, ForkVm, VmSpec, VmView};
use blixard_api::{ClientError, VmId, endpoint};
use blixard_vmm_api::guest::REST;
use serde::Deserialize;
use serde_json::Value;

use super::network::{self, Network};
use super::options::{self, Others};
use super::pending::{Pending, STARTING_TTL_MS, first_expiry};
use super::view::{Found, vm_ref};
use super::{fork, template};
use crate::body::JsonBody;
use crate::caller::Caller;
use crate::error::Error;
use crate::record::{Egress, RESERVED, Record, vm_name};
use crate::templates::{Built, image};

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NewSandbox {
    #[serde(rename = "templateID")]
    template: String,
    timeout: Option<u64>,
    cpu_count: Option<u8>,
    #[serde(rename = "memoryMB")]
    memory_mib: Option<u32>,
    auto_pause: Option<bool>,
    auto_pause_memory: Option<bool>,
    auto_resume: Option<AutoResume>,
    /// Every sandbox needs its access token, as at E2B.
    #[serde(rename = "secure")]
    _secure: Option<bool>,
    #[serde(rename = "allow_internet_access")]
    internet: Option<bool>,
    network: Option<Network>,
    metadata: Option<BTreeMap<String, String>>,
    env_vars: Option<BTreeMap<String, String>>,
    #[serde(flatten)]
    others: Others,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct AutoResume {
    enabled: bool,
}

/// A request that was checked.
struct Wanted {
    record: Record,
    metadata: BTreeMap<String, String>,
    ttl_ms: u64,
    pauses: bool,
    vcpus: Option<u8>,
    memory_mib: Option<u32>,
    is_repeatable: bool,
    /// Variables of the image that the guest does not get.
    hidden_env: BTreeSet<String>,
}

pub async fn create(
    caller: Caller,
    headers: HeaderMap,
    JsonBody(request): JsonBody<NewSandbox>,
) -> Result<(StatusCode, Json<Value>), Error> {
    let keyed = options::keyed_id(&caller, &headers, &request);
    let wanted = check(&caller, request, keyed)?;
    let found = match repeated(&caller, keyed, wanted.ttl_ms).await? {
        Some(found) => found,
        None => from_template(&caller, wanted).await?,
    };
    Ok((StatusCode::CREATED, Json(found.connection(&caller)?)))
}

async fn from_template(caller: &Caller, mut wanted: Wanted) -> Result<Found, Error> {
    let name = &wanted.record.template;
    let (suspended, image) = tokio::join!(template::suspended(caller, name), image(caller, name));
    let image = image?;
    if let Some(parent) = suspended? {
        if image.is_some() {
            template::refuse_ambiguous(name, &parent)?;
        }
        return from_vm(caller, wanted, &parent).await;
    }
    let Some(built) = image.and_then(Built::of) else { return from_image(caller, wanted, None).await };
    if let Some(parent) = built.snapshot(caller).await?
        && options::refuse_resize(&parent, wanted.vcpus, wanted.memory_mib).is_ok()
        && !parent.has_reason(blixard_api::vm::ReasonCode::UnfitProcessor)
    {
        return from_vm(caller, wanted, &parent).await;
    }
    (wanted.vcpus, wanted.memory_mib) =
        (wanted.vcpus.or(built.vcpus), wanted.memory_mib.or(built.memory_mib));
    wanted.hidden_env.clone_from(&built.build_env);
    from_image(caller, wanted, Some(&built).filter(|built| built.has_commands())).await
}

/// Creates a sandbox of a template without running its commands.
pub async fn for_template(caller: &Caller, built: &Built) -> Result<Found, Error> {
    let wanted = Wanted {
        record: Record::new(options::new_id()?, &built.image.name),
        metadata: BTreeMap::new(),
        ttl_ms: Built::starting_ttl_ms(),
        pauses: false,
        vcpus: built.vcpus,
        memory_mib: built.memory_mib,
        is_repeatable: false,
        hidden_env: built.build_env.clone(),
    };
    from_image(caller, wanted, None).await
}

fn check(caller: &Caller, request: NewSandbox, keyed: Option<VmId>) -> Result<Wanted, Error> {
    options::refuse_others(&request.others)?;
    let pauses = request.auto_pause == Some(true);
    options::refuse_without_memory(request.auto_pause_memory.filter(|_| pauses))?;
    let metadata = request.metadata.unwrap_or_default();
    if metadata.keys().any(|key| key.starts_with(RESERVED)) {
        return Err(Error::invalid(format!("keys of metadata must not begin with {RESERVED:?}")));
    }
    let env = request.env_vars.unwrap_or_default();
    if env.iter().any(|(name, value)| name.is_empty() || name.contains(['=', '\0']) || value.contains('\0')) {
        return Err(Error::invalid("a variable needs a name without \"=\", and must contain no NUL"));
    }
    let name = match (template::untagged(&request.template), &caller.gateway.settings.template) {
        (template::DEFAULT, Some(default)) => default.as_str(),
        (name, _) => name,
    };
    let record = Record {
        resumes: request.auto_resume.is_some_and(|it| it.enabled),
        env,
        egress: request.network.unwrap_or_default().egress(request.internet)?,
        ..Record::new(keyed.map_or_else(options::new_id, Ok)?, name)
    };
    let (vcpus, memory_mib, ttl_ms) =
        (request.cpu_count, request.memory_mib, options::ttl_ms(request.timeout)?);
    Ok(Wanted {
        record,
        metadata,
        ttl_ms,
        pauses,
        vcpus,
        memory_mib,
        is_repeatable: keyed.is_some(),
        hidden_env: BTreeSet::new(),
    })
}

/// The sandbox that an earlier request with the same idempotency key has created.
async fn repeated(caller: &Caller, keyed: Option<VmId>, ttl_ms: u64) -> Result<Option<Found>, Error> {
    let Some(id) = keyed.map(|id| id.to_string()) else { return Ok(None) };
    let Some(found) = template::vm_named(caller, &id).await?.and_then(Found::of) else { return Ok(None) };
    let present_ms = found.vm.spec.expiry.map(|expiry| expiry.ttl_ms);
    if present_ms == Some(Built::starting_ttl_ms()) {
        return Err(Error::conflict(
            "the first request with this idempotency key has not finished the commands of the template; try \
             again later, or use another key",
        ));
    }
    if found.vm.inactive.is_none() {
        vm_ref(caller, &id).wait_ready(None, &()).await?;
    }
    if present_ms != Some(STARTING_TTL_MS) {
        return Ok(Some(found));
    }
    Ok(Found::of(
        caller.client.call(endpoint::RenewVm.at((&caller.project, &id)).json(&RenewVm::to(ttl_ms))).await?,
    ))
}

/// The sandbox is ready after the commands of `built`.
async fn from_image(caller: &Caller, mut wanted: Wanted, built: Option<&Built>) -> Result<Found, Error> {
    let settings = &caller.gateway.settings;
    let (vcpus, memory_mib) = (wanted.vcpus.or(settings.vcpus), wanted.memory_mib.or(settings.memory_mib));
    let first_ttl_ms = if built.is_some() { Built::starting_ttl_ms() } else { wanted.ttl_ms };
    let usual = VmSpec::of_image(&wanted.record.template);
    let mut spec = VmSpec {
        vcpus: vcpus.unwrap_or(usual.vcpus),
        memory_mib: memory_mib.unwrap_or(usual.memory_mib),
        disk_mib: settings.disk_mib.unwrap_or(usual.disk_mib),
        unstated: Unstated {
            vcpus: vcpus.is_none().then_some(0),
            memory_mib: memory_mib.is_none().then_some(0),
            disk: settings.disk_mib.is_none(),
        },
        entrypoint: Some(REST.map(str::to_owned).into()),
        env: std::mem::take(&mut wanted.record.env),
        // The image's health check is about a command that does not run.
        health: Some(HealthSpec { command: Some(Vec::new()), ..HealthSpec::default() }),
        expiry: Some(first_expiry(first_ttl_ms, wanted.pauses)),
        annotations: wanted.record.beside(wanted.metadata),
        ..usual
    };
    spec.process.unset_env = wanted.hidden_env;
    // On another node it would have the same id, but an empty disk.
    spec.placement.on_node_loss = OnNodeLoss::Wait;
    let id = wanted.record.id;
    let outbound = network::rules(&wanted.record.egress)?;
    let attachments = Attachments { outbound, isolated: true, ..Default::default() };
    let mut request = CreateVm { id, name: Some(vm_name(id)), spec, attachments, chose_node_loss: true };
    let (mut pending, vm) = match submit(caller, request.clone()).await {
        Err(error) if template::lacks_image(&error) => {
            request.spec.image = template::pull(caller, &request.spec.image).await?;
            submit(caller, request).await?
        }
        other => other?,
    };
    // A repetition could not continue the commands.
    pending.keep_if(wanted.is_repeatable && built.is_none());
    let ready = async {
        let found = pending.ready(Some(vm), first_ttl_ms).await?;
        let Some(built) = built else { return Ok(found) };
        built.run_commands(caller, &found.id, &mut tokio::io::sink()).await?;
        pending.ready(None, wanted.ttl_ms).await
    };
    let ready = ready.await;
    pending.settle(ready).await
}

async fn submit(caller: &Caller, request: CreateVm) -> Result<(Pending, VmView), ClientError> {
    Pending::submit(caller, request.id, |it| async move { it.client.create_vm(&it.project, &request).await })
        .await
}

async fn from_vm(caller: &Caller, wanted: Wanted, parent: &VmView) -> Result<Found, Error> {
    let Wanted { mut record, metadata, ttl_ms, pauses, vcpus, memory_mib, is_repeatable, .. } = wanted;
    options::refuse_resize(parent, vcpus, memory_mib)?;
    let inherited = Record::of(parent).unwrap_or_else(|| Record::new(parent.id, ""));
    record.env = inherited.env.into_iter().chain(record.env).collect();
    let outbound = if record.egress == Egress::default() {
        record.egress = inherited.egress;
        None
    } else {
        Some(ForkOutbound { rules: network::rules(&record.egress)? })
    };
    let request = ForkVm {
        expiry: Some(first_expiry(ttl_ms, pauses)),
        annotations: Some(record.beside(metadata)),
        outbound,
        ..fork::of_sandbox(record.id)
    };
    let (mut pending, vm) = fork::submit(caller, parent.id, request).await?;
    pending.keep_if(is_repeatable);
    let ready = pending.ready(Some(vm), ttl_ms).await;
    pending.settle(ready).await
}
