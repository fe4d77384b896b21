//! What clients do with VMs beyond creating, starting and stopping them, in half of all runs: they change and
//! restart VMs, and give them ports, named volumes and networks, for which VMs compete.

use axum::http::{Method, StatusCode};
use blixard_api::VmId;
use blixard_api::vm::VmView;
use blixard_api::volume::NamedVolume;
use blixard_netd_api::Subnet;
use blixard_node::state::{Command, NetworkCommand};
use serde_json::{Value, json};

use super::{Client, Proposed};
use crate::dice::Dice;
use crate::history::{Reply, VmOp};
use crate::member::{Member, Request, RequestResult};
use crate::plans::{MEMORY, host_name};
use crate::trace::Trace;

/// API path of named volumes.
const VOLUMES: &str = "/v1/projects/default/volumes";
/// Label with the memory of a VM.
const LABEL: &str = "memory";
/// Number of volumes and networks that clients name.
const NAMES: u64 = 3;
/// The ports of hosts that clients ask for.
const PORTS: std::ops::RangeInclusive<u64> = 61_000..=61_003;

/// A change of a VM.
pub enum Update {
    /// Stop it and start it again.
    Restart,
    /// Apply this merge patch, with or without a restart.
    Patch(Value, bool),
}

/// Chooses what VMs have, and how they change.
pub struct Updates(Dice);

impl Updates {
    /// The seed decides whether a run has this. The random numbers are separate from those of other parts.
    pub fn new(seed: u64) -> Option<Self> {
        let mut dice = Dice::new(seed ^ 0x0075_7064_6174_6573);
        dice.chance(500).then_some(Self(dice))
    }

    /// The same for another client.
    pub fn fork(&mut self) -> Self {
        Self(self.0.fork())
    }

    /// Gives a new VM ports, volumes and a network.
    pub fn equip(&mut self, vm: &mut Value) {
        let memory = vm.pointer("/spec/memory_mib").and_then(Value::as_u64);
        let memory = memory.and_then(|memory| u32::try_from(memory).ok()).unwrap_or_default();
        blixard_api::update::merge(vm, Self::sized(memory));
        let dice = &mut self.0;
        if dice.chance(300) {
            // The cluster chooses the port. The API would look for ports that the real host uses.
            blixard_api::update::merge(vm, json!({ "attachments": { "ports": [{ "vm": 80 }] } }));
        }
        if dice.chance(400) {
            blixard_api::update::merge(vm, Self::mounts(dice));
        }
        if dice.chance(200) {
            blixard_api::update::merge(vm, Self::network(dice));
        }
    }

    /// All fields that belong to a size. A VM must never have some of one size and some of another.
    fn sized(memory_mib: u32) -> Value {
        let text = memory_mib.to_string();
        json!({
            "spec": { "memory_mib": memory_mib, "env": { MEMORY: text }, "labels": { LABEL: text } },
            "attachments": { "hostname": host_name(memory_mib) },
        })
    }

    fn mounts(dice: &mut Dice) -> Value {
        let first = dice.within(0..=NAMES - 1);
        let both = dice.chance(200).then(|| (first + 1) % NAMES);
        let mounts = [Some(first), both].into_iter().flatten().map(|number| {
            let read_only = dice.chance(300);
            json!({ "volume": format!("v{number}"), "path": format!("/v{number}"), "read_only": read_only })
        });
        json!({ "attachments": { "mounts": mounts.collect::<Vec<_>>() } })
    }

    fn network(dice: &mut Dice) -> Value {
        let networks = ["default".to_owned(), "net0".into(), "net1".into(), "net2".into()];
        json!({ "spec": { "network": dice.pick(&networks) } })
    }

    /// Chooses a change of a VM; `None` if it gets none this time.
    pub fn choose(&mut self) -> Option<Update> {
        let dice = &mut self.0;
        if !dice.chance(250) {
            return None;
        }
        let patch = match dice.within(0..=9) {
            0..=1 => return Some(Update::Restart),
            2..=5 => Self::sized(dice.pick(&[256, 512, 1024]).unwrap_or(256)),
            6 => json!({ "attachments": { "ports": null } }),
            7 => {
                let port = json!({ "host": dice.within(PORTS), "vm": 80, "count": dice.within(1..=2) });
                json!({ "attachments": { "ports": [port] } })
            }
            8 => Self::mounts(dice),
            _ => Self::network(dice),
        };
        Some(Update::Patch(patch, dice.chance(300)))
    }
}

/// Checks that no update of a VM is half applied.
pub fn check(vm: &VmView, trace: &Trace) {
    let Some(told) = vm.spec.labels.get(LABEL) else { return };
    let memory = vm.spec.memory_mib;
    let name = vm.attachments.hostname.as_ref();
    // A running VM takes over new labels at once, but not new memory. A fork of it has both.
    let same = (*told == memory.to_string() || vm.forked_from.is_some())
        && vm.spec.env.get(MEMORY) == Some(&memory.to_string())
        && name.is_none_or(|name| *name == host_name(memory));
    if !same {
        let (id, env) = (vm.id, &vm.spec.env);
        trace.wrong(format_args!(
            "an update of {id} is half applied: {memory} MiB, label {told}, {env:?}, {name:?}"
        ));
    }
}

impl Client {
    /// Changes a VM. Returns the request for the history, and whether its result is known. `None`: nothing
    /// was changed.
    pub async fn update(
        &mut self,
        member: &Member,
        path: &str,
        update: Update,
        if_generation: Option<u64>,
    ) -> Option<(bool, VmOp)> {
        let (request, restarts) = match update {
            Update::Restart => {
                let request = Request::new(Method::POST, format!("{path}:restart"));
                (request.with(json!({ "grace_ms": 0 })), true)
            }
            Update::Patch(patch, restart) => {
                let query = if restart { "?restart=true&grace_ms=0" } else { "" };
                (Request::new(Method::PATCH, format!("{path}{query}")).with(patch), false)
            }
        };
        let result = self.change(member, Request { if_generation, ..request }).await;
        match self.told(result)? {
            // Other clients have changed the VM again and again.
            (_, Reply::Generation(_)) if if_generation.is_none() => None,
            (known, told) if restarts => Some((known, VmOp::Restart(if_generation, told))),
            (known, told) => Some((known, VmOp::Change(if_generation, told))),
        }
    }

    /// Creates, changes or deletes a named volume or a network, with some probability. Returns whether it
    /// did.
    pub async fn about_other_things(&mut self, member: &Member) -> bool {
        let Some(dice) = self.updates.as_mut().map(|Updates(dice)| dice) else { return false };
        if !dice.chance(100) {
            return false;
        }
        if dice.chance(300) {
            let command = network_command(dice);
            let done = match self.propose(member, command.clone()).await {
                Proposed::Applied(outcome) => outcome.err().map_or("done".to_owned(), |no| no.to_string()),
                Proposed::Not => "not proposed".into(),
                Proposed::Unknown => "no answer".into(),
            };
            self.trace.note(format_args!("client {}: {command:?}: {done}", self.number));
            return true;
        }
        let name = format!("v{}", dice.within(0..=NAMES - 1));
        let (what, id) = (dice.within(0..=9), VmId::from_parts(1_795_000_000_000, u128::from(dice.next())));
        let request = Request::new(Method::POST, VOLUMES);
        match what {
            0..=2 => self.about_a_volume(member, request.with(json!({ "id": id, "name": name }))).await,
            3 => {
                let copy = json!({ "id": id, "name": format!("c{what}"), "copy_of": { "volume": name } });
                self.about_a_volume(member, request.with(copy)).await;
            }
            4..=5 => {
                let copy_of = json!({ "volume": name });
                let snapshot = json!({ "id": id, "name": "s", "copy_of": copy_of, "snapshot": true });
                self.about_a_volume(member, request.with(snapshot)).await;
            }
            6 => {
                let grow = Request::new(Method::POST, format!("{VOLUMES}/{name}:grow"));
                self.about_a_volume(member, grow.with(json!({ "size_mib": 2048 }))).await;
            }
            _ => self.delete_volume(member, &name).await,
        }
        true
    }

    async fn about_a_volume(&mut self, member: &Member, request: Request) {
        let about = format!("{} {} {:?}", request.method, request.path, request.body);
        let status = self.change(member, request).await.summary();
        self.trace.note(format_args!("client {}: {about}: {status}", self.number));
    }

    /// Deletes a volume by its id, because another one may have its name by then. Its snapshots stay.
    pub async fn delete_volume(&mut self, member: &Member, name: &str) {
        let read = member.ask(Request::read(&format!("{VOLUMES}/{name}")), &self.trace).await;
        let Some(NamedVolume { id, .. }) = read.body(&self.trace) else { return };
        self.census.asks_to_delete(id.untyped(), false);
        let result = self.change(member, Request::new(Method::DELETE, format!("{VOLUMES}/{id}"))).await;
        let stays = match &result {
            RequestResult::Answered(status, _) => !status.is_success() && *status != StatusCode::NOT_FOUND,
            RequestResult::Not => true,
            RequestResult::Unknown => false,
        };
        if stays {
            self.census.asks_to_delete(id.untyped(), true);
        }
        let result = result.summary();
        self.trace.note(format_args!("client {} deletes volume {name} {id}: {result}", self.number));
    }
}

/// The subnets follow from the name, because the API would choose them by the routes of the real host. The
/// last two networks overlap.
fn network_command(dice: &mut Dice) -> Command {
    let number = dice.within(0..=NAMES - 1);
    let (name, from) = (format!("net{number}"), format!("net{}", dice.within(0..=NAMES - 1)));
    let third = u8::try_from(100 + number.min(1)).unwrap_or(100);
    let v4 = Subnet { gateway: std::net::Ipv4Addr::new(10, 88, third, 1).into(), prefix: 24 };
    let v6 = std::net::Ipv6Addr::new(0xfd62, 2, 0, u16::from(third), 0, 0, 0, 1);
    Command::Network(match dice.within(0..=9) {
        0..=4 => NetworkCommand::Create {
            name,
            v4,
            v6: Subnet { gateway: v6.into(), prefix: 64 },
            ipv4_names_only: true,
            ip_range: None,
            labels: Default::default(),
            annotations: Default::default(),
            grows: false,
            internal: false,
        },
        5..=6 => NetworkCommand::Allow { name, from, allowed: dice.chance(700) },
        7 => NetworkCommand::Update { name, ipv4_names_only: Some(false), internal: None },
        _ => NetworkCommand::Delete { name },
    })
}
