//! Finds sandboxes, and describes them as the SDKs expect.

use blixard_api::client::now_ms;
use blixard_api::endpoint;
use blixard_api::moment;
use blixard_api::vm::VmView;
use blixard_workflow::error::unless;
use blixard_workflow::wait::VmRef;
use serde_json::{Value, json};

use crate::caller::Caller;
use crate::error::Error;
use crate::record::{self, Record, State};
use crate::seal::{Grant, Scope};

/// The version of E2B's guest daemon whose features the gateway has. From 0.4.0 on, the SDKs leave the
/// default user to the sandbox instead of asking for `user`, which ordinary images lack.
const DAEMON_VERSION: &str = "0.6.4";
/// The end of a sandbox whose expiry was removed: the year 9999.
const NEVER_MS: u64 = 253_370_764_800_000;

/// A VM that is a sandbox.
pub struct Found {
    pub vm: VmView,
    pub record: Record,
    /// The id of the VM, as the client's calls take it.
    pub id: String,
}

impl Found {
    pub fn of(vm: VmView) -> Option<Self> {
        let record = Record::of(&vm).filter(|record| !record.is_snapshot)?;
        Some(Self { id: vm.id.to_string(), vm, record })
    }

    /// Finds a sandbox, even if its guest has ended.
    pub async fn any(caller: &Caller, id: &str) -> Result<Self, Error> {
        let parsed = record::vm_id(id).ok_or_else(|| missing(id))?;
        for name in [parsed.to_string(), record::vm_name(parsed)] {
            let vm = unless(404, caller.client.call(endpoint::GetVm.at((&caller.project, &name))).await)?;
            if let Some(found) = vm.and_then(Self::of) {
                return Ok(found);
            }
        }
        Err(missing(id))
    }

    /// Finds a sandbox that runs or is paused.
    pub async fn live(caller: &Caller, id: &str) -> Result<(Self, State), Error> {
        let found = Self::any(caller, id).await?;
        let state = record::state(&found.vm).ok_or_else(|| missing(id))?;
        Ok((found, state))
    }

    /// Finds a sandbox that runs.
    pub async fn running(caller: &Caller, id: &str) -> Result<Self, Error> {
        match Self::live(caller, id).await? {
            (found, State::Running) => Ok(found),
            (_, State::Paused) => {
                Err(Error::conflict(format!("sandbox {id} is paused; connect to it first")))
            }
        }
    }

    /// What a client needs to use the sandbox. Its access tokens have the rights of the caller.
    pub fn connection(&self, caller: &Caller) -> Result<Value, Error> {
        let known = record::known_id(&self.vm);
        let grant = Grant {
            vm: (known != self.vm.id).then_some(self.vm.id),
            token: caller.token.to_string(),
            project: caller.project.clone(),
            has_options: self.record.resumes || !self.record.env.is_empty(),
        };
        let seal = |scope| {
            let sealed = caller.gateway.key.seal(scope, known, &grant);
            sealed.map_err(|error| Error::internal(error.to_string()))
        };
        let mut value = self.identity();
        extend(
            &mut value,
            json!({
                "envdAccessToken": seal(Scope::Guest)?,
                "trafficAccessToken": seal(Scope::Ports)?,
                "domain": domain(caller),
            }),
        );
        Ok(value)
    }

    /// The entry in a list.
    pub fn listed(&self, state: State) -> Value {
        let vm = &self.vm;
        let end_ms = vm.expires_at_ms.unwrap_or(if state == State::Paused { now_ms() } else { NEVER_MS });
        let mut value = self.identity();
        extend(
            &mut value,
            json!({
                "startedAt": moment::show(vm.created_at_ms),
                "endAt": moment::show(end_ms),
                "diskSizeMB": vm.spec.disk_mib,
                "state": state,
                "metadata": record::metadata(vm),
                "pausedRetentionSeconds": null,
                "expiresAt": null,
            }),
        );
        value
    }

    /// All that is known about the sandbox.
    pub fn details(&self, caller: &Caller, state: State) -> Result<Value, Error> {
        let Record { egress, resumes, .. } = &self.record;
        let on_timeout = if record::pauses(&self.vm) { "pause" } else { "kill" };
        let mut value = self.listed(state);
        extend(&mut value, self.connection(caller)?);
        extend(
            &mut value,
            json!({
                "allowInternetAccess": egress.internet,
                "network": { "allowPublicTraffic": false, "allowOut": egress.allow, "denyOut": egress.deny },
                "lifecycle": { "autoResume": resumes, "onTimeout": on_timeout },
            }),
        );
        Ok(value)
    }

    fn identity(&self) -> Value {
        json!({
            "sandboxID": record::sandbox_id(record::known_id(&self.vm)),
            "templateID": self.record.template,
            "alias": self.record.template,
            "clientID": "blixard",
            "envdVersion": DAEMON_VERSION,
            "cpuCount": self.vm.present_spec().vcpus,
            "memoryMB": self.vm.present_spec().memory_mib,
        })
    }
}

/// Adds members to an object.
fn extend(value: &mut Value, more: Value) {
    if let (Value::Object(members), Value::Object(more)) = (value, more) {
        members.extend(more);
    }
}

/// Without a domain, the SDKs would build addresses at E2B's own one, and send access tokens there.
fn domain(caller: &Caller) -> &str {
    caller.gateway.settings.domain.as_deref().unwrap_or("no-domain.invalid")
}

pub fn vm_ref<'a>(caller: &'a Caller, name: &'a str) -> VmRef<'a> {
    VmRef { client: &caller.client, project: &caller.project, name }
}

fn missing(id: &str) -> Error {
    Error::not_found(format!("sandbox {id:.100} was not found"))
}
