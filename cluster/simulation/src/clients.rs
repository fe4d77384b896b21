//! Clients. Each sends requests to the API of some node, and records requests and replies. They use few
//! names, so that their requests conflict. Content of images is not uploaded: the command that names it is
//! proposed directly.

mod updates;

use axum::http::{Method, StatusCode};
use blixard_api::VmId;
use blixard_api::image::ImageView;
use blixard_api::placement::PreemptionPolicy;
use blixard_api::vm::{VmSpec, VmView};
use blixard_node::raft::ProposeError;
use blixard_node::state::{Command, Outcome, Proposal, Refusal};
use serde_json::json;
use tokio_util::sync::CancellationToken;

pub(crate) use self::updates::Updates;
use crate::census::Census;
use crate::dice::Dice;
use crate::history::{History, ImageOp, Reply, Seen, VmOp};
use crate::member::{Member, Request, RequestResult};
use crate::trace::Trace;
use crate::world::{IMAGE, Running, image};

/// API path of VMs.
const VMS: &str = "/v1/projects/default/vms";
/// How often a request with an idempotency key is sent.
const TRIES_MAX: usize = 4;
/// Most VMs of a client at a time. With usual sizes, two nodes have room for the VMs of all clients.
const VMS_MAX: usize = 3;

/// One client.
pub struct Client {
    /// Its number.
    pub number: u64,
    /// The nodes it knows.
    pub running: Running,
    /// The history of all clients.
    pub history: History,
    /// The trace of events.
    pub trace: Trace,
    /// Random numbers for its choices.
    pub dice: Dice,
    /// If present, its VMs are large and differ in priority, so that some have to make room for others.
    pub crowd: Option<Crowd>,
    /// If present, some of its VMs are forks of others.
    pub forks: Option<Dice>,
    /// If present, it also changes VMs, and gives them ports, named volumes and networks.
    pub updates: Option<Updates>,
    /// What it deletes.
    pub census: Census,
    /// Number of idempotency keys that it has used.
    pub keys: u64,
}

/// API path of a VM.
pub fn vm_path(name: &str) -> String {
    format!("{VMS}/{name}")
}

/// Random numbers for forks. The seed decides whether clients fork VMs, which they do in half of all runs.
pub fn forks(seed: u64) -> Option<Dice> {
    let mut dice = Dice::new(seed ^ 0x0066_6f72_6b73_5f5f);
    dice.chance(500).then_some(dice)
}

/// Changes VMs so that there is not room for all of them.
pub struct Crowd(Dice);

impl Crowd {
    /// The seed decides whether a run has this. The random numbers are separate from those of other parts.
    pub fn new(seed: u64) -> Option<Self> {
        let mut dice = Dice::new(seed ^ 0x0063_726f_7764_5f5f);
        dice.chance(300).then_some(Self(dice))
    }

    /// The same for another client.
    pub fn fork(&mut self) -> Self {
        Self(self.0.fork())
    }

    /// Makes a VM larger and gives it a priority.
    fn change(&mut self, spec: &mut VmSpec) {
        let Self(dice) = self;
        spec.memory_mib = dice.pick(&[512, 1024, 2048]).unwrap_or(spec.memory_mib);
        spec.placement.priority = dice.pick(&[0, 500, 900]).unwrap_or(spec.placement.priority);
        let policies =
            [PreemptionPolicy::Never, PreemptionPolicy::LowerPriority, PreemptionPolicy::CostAware];
        spec.placement.preemption.policy = dice.pick(&policies).unwrap_or_default();
        spec.placement.preemption.grace_ms = 0;
    }
}

/// The result of a proposed command.
pub enum Proposed {
    /// It was applied.
    Applied(Outcome),
    /// It was not applied.
    Not,
    /// It is unknown whether it was applied.
    Unknown,
}

struct Owned {
    id: VmId,
    name: String,
    generation: Option<u64>,
}

impl Client {
    /// Sends requests until `stop`.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut vms: Vec<Owned> = Vec::new();
        let mut made = 0;
        while !stop.is_cancelled() {
            let pause = self.dice.millis(5..=250);
            tokio::time::sleep(pause).await;
            let nodes = self.running.all();
            let Some(member) = self.dice.pick(&nodes) else { continue };
            if self.about_other_things(&member).await {
                continue;
            }
            match self.dice.within(0..=9) {
                0..=4 => self.about_an_image(&member).await,
                5 if vms.len() < VMS_MAX => {
                    made += 1;
                    vms.extend(match self.vm_to_fork(&vms) {
                        Some((of, suspended)) => self.fork(&member, made, &of, suspended).await,
                        None => self.create(&member, made).await,
                    });
                }
                _ => {
                    let last = vms.len().checked_sub(1);
                    let Some(last) = last else { continue };
                    let at = usize::try_from(self.dice.next()).unwrap_or(0) % (last + 1);
                    let Some(vm) = vms.get_mut(at) else { continue };
                    if self.about_a_vm(&member, vm).await {
                        vms.remove(at);
                    }
                }
            }
        }
    }

    /// Requests a change. Most requests have an idempotency key. Those are repeated at other nodes until the
    /// result is known.
    pub async fn change(&mut self, first: &Member, mut request: Request) -> RequestResult {
        if self.dice.chance(700) {
            self.keys += 1;
            request.key = Some(format!("{}-{}", self.number, self.keys));
        }
        let mut member = first.clone();
        let mut unknown = false;
        for _ in 0..TRIES_MAX {
            match member.ask(request.clone(), &self.trace).await {
                // An earlier attempt may still be carried out, so a refusal now does not settle the result.
                RequestResult::Answered(status, _) if unknown && !status.is_success() => {}
                answered @ RequestResult::Answered(..) => return answered,
                RequestResult::Not => {}
                RequestResult::Unknown => unknown = true,
            }
            if request.key.is_none() {
                break;
            }
            let pause = self.dice.millis(5..=800);
            tokio::time::sleep(pause).await;
            let nodes = self.running.all();
            member = self.dice.pick(&nodes).unwrap_or(member);
        }
        if unknown { RequestResult::Unknown } else { RequestResult::Not }
    }

    /// Proposes a command without the API.
    pub async fn propose(&self, member: &Member, command: Command) -> Proposed {
        let node = &member.consensus;
        let proposal = Proposal { now_ms: node.clock().now_ms(), key: None, by: None, command };
        // A node that dies during a request does not reply.
        match member.alive.run_until_cancelled(node.propose(proposal)).await {
            Some(Ok((_, outcome))) if !member.alive.is_cancelled() => Proposed::Applied(outcome),
            Some(Err(ProposeError::NotLeader { .. } | ProposeError::Level { .. })) => Proposed::Not,
            _ => Proposed::Unknown,
        }
    }

    async fn about_an_image(&mut self, member: &Member) {
        let name = format!("r{}", self.dice.within(0..=2));
        let begin = self.history.moment();
        let what = self.dice.within(0..=9);
        let (known, op) = match what {
            0..=4 => match self.read_image(member, &name).await {
                Some(found) => (true, ImageOp::Read(found)),
                None => return,
            },
            5..=8 => {
                let content = 1000 * self.number + begin * 1_000_000;
                match self.propose(member, image(&name, content)).await {
                    Proposed::Applied(Ok(_)) => (true, ImageOp::Put(content)),
                    Proposed::Applied(Err(_)) | Proposed::Not => return,
                    Proposed::Unknown => (false, ImageOp::Put(content)),
                }
            }
            _ => match self.propose(member, Command::DeleteImage { name: name.clone() }).await {
                Proposed::Applied(Ok(_)) => (true, ImageOp::Delete(Some(true))),
                Proposed::Applied(Err(Refusal::NoImage(_))) => (true, ImageOp::Delete(Some(false))),
                Proposed::Applied(Err(_)) | Proposed::Not => return,
                Proposed::Unknown => (false, ImageOp::Delete(None)),
            },
        };
        self.note(member, &name, known, &op);
        self.history.image(&name, begin, known, op);
    }

    /// Reads what the name of an image points to. `None`: the node did not reply.
    async fn read_image(&self, member: &Member, name: &str) -> Option<Option<u64>> {
        let result = member.ask(Request::read(&format!("/v1/images/{name}")), &self.trace).await;
        match result {
            RequestResult::Answered(StatusCode::NOT_FOUND, _) => Some(None),
            found => Some(Some(found.body::<ImageView>(&self.trace)?.size_bytes)),
        }
    }

    /// Reads a VM. `None`: the node did not reply.
    async fn read_vm(&self, member: &Member, name: &str) -> Option<Option<Seen>> {
        let result = member.ask(Request::read(&vm_path(name)), &self.trace).await;
        match result {
            RequestResult::Answered(StatusCode::NOT_FOUND, _) => Some(None),
            found => {
                let vm = found.body::<VmView>(&self.trace)?;
                updates::check(&vm, &self.trace);
                Some(Some(Seen::new(vm.desired, vm.generation)))
            }
        }
    }

    fn note(&self, member: &Member, of: &str, known: bool, op: &dyn std::fmt::Debug) {
        let answer = if known { "" } else { ", no answer" };
        let at = member.consensus.node();
        self.trace.note(format_args!("client {} at {at}: {of} {op:?}{answer}", self.number));
    }

    /// The VM that the next one is to be a fork of, if any, and whether the new one is suspended.
    fn vm_to_fork(&mut self, vms: &[Owned]) -> Option<(String, bool)> {
        let dice = self.forks.as_mut()?;
        let names: Vec<String> = vms.iter().map(|vm| vm.name.clone()).collect();
        if !dice.chance(500) {
            return None;
        }
        dice.pick(&names).map(|of| (of, dice.chance(300)))
    }

    fn id(&self, made: u64) -> VmId {
        VmId::from_parts(1_795_000_000_000, u128::from(1000 * self.number + made))
    }

    async fn fork(&mut self, member: &Member, made: u64, of: &str, suspended: bool) -> Option<Owned> {
        let id = self.id(made);
        let name = format!("vm-{}-{made}", self.number);
        let begin = self.history.moment();
        // The history knows no request that the cluster accepts and gives up later.
        let fork = json!({ "id": id, "name": name, "suspended": suspended, "stay": true });
        let request = Request::new(Method::POST, format!("{}:fork", vm_path(of))).with(fork);
        let (known, told) = match self.change(member, request).await {
            // The parent VM neither runs nor is suspended, or there is no room on its node.
            RequestResult::Answered(status, _) if !status.is_success() => return None,
            result => self.told(result)?,
        };
        self.note(member, &name, known, &format_args!("fork of {of}, suspended {suspended}: {told:?}"));
        let op = if suspended { VmOp::Suspend(told) } else { VmOp::Create(told) };
        self.history.vm(id, &name, begin, known, op);
        Some(Owned { id, name, generation: None })
    }

    async fn create(&mut self, member: &Member, made: u64) -> Option<Owned> {
        let id = self.id(made);
        let restart = self.dice.chance(800);
        let again = self.dice.chance(500);
        let spec = json!({
            "image": IMAGE,
            "memory_mib": self.dice.pick(&[256, 512, 1024]),
            "placement": { "on_node_loss": if restart { "restart" } else { "wait" } },
            "restart": match (again, made % 2) {
                (true, _) => json!({ "when": "always" }),
                (false, 0) => json!({ "when": "never" }),
                // The VM is started again only after a boot of its host.
                _ => json!({ "when": "on_failure", "limit": 0 }),
            },
            "health": { "command": if made.is_multiple_of(2) { vec!["true"] } else { vec![] } },
        });
        let mut spec: VmSpec = match serde_json::from_value(spec) {
            Ok(spec) => spec,
            Err(error) => {
                self.trace.wrong(format_args!("invalid spec: {error}"));
                return None;
            }
        };
        if let Some(crowd) = &mut self.crowd {
            crowd.change(&mut spec);
        }
        let name = format!("vm-{}-{made}", self.number);
        let begin = self.history.moment();
        let mut vm = json!({ "id": id, "name": name, "spec": spec });
        if let Some(updates) = &mut self.updates {
            updates.equip(&mut vm);
        }
        let request = Request::new(Method::POST, VMS).with(vm);
        let result = self.change(member, request).await;
        let (known, told) = self.told(result)?;
        if !matches!(told, Reply::Vm(_) | Reply::Unknown) {
            self.trace.wrong(format_args!("cannot create {name}: {told:?}"));
            return None;
        }
        self.note(member, &name, known, &VmOp::Create(told));
        self.history.vm(id, &name, begin, known, VmOp::Create(told));
        Some(Owned { id, name, generation: None })
    }

    /// Converts the reply to a change of a VM for the history. `None`: nothing was changed.
    pub fn told(&self, result: RequestResult) -> Option<(bool, Reply)> {
        let told = match &result {
            RequestResult::Not => return None,
            RequestResult::Unknown => return Some((false, Reply::Unknown)),
            RequestResult::Answered(StatusCode::NOT_FOUND, _) => Reply::NoVm,
            // Another VM has a port or a volume, or this one would have to be stopped first.
            RequestResult::Answered(StatusCode::CONFLICT, body)
                if self.updates.is_some() && !body.to_string().contains("is being deleted") =>
            {
                return None;
            }
            RequestResult::Answered(StatusCode::CONFLICT, _) => Reply::Leaving,
            RequestResult::Answered(StatusCode::PRECONDITION_FAILED, body) => {
                let message = body.get("message").and_then(|message| message.as_str()).unwrap_or_default();
                let now = message.rsplit(' ').next().and_then(|word| word.parse().ok());
                if now.is_none() {
                    self.trace.wrong(format_args!("the reply has no generation: {body}"));
                }
                Reply::Generation(now?)
            }
            // There is no room, or the node does not know the image yet: nothing was changed.
            RequestResult::Answered(status, _) if !status.is_success() => return None,
            answered => {
                let vm = answered.body::<VmView>(&self.trace)?;
                updates::check(&vm, &self.trace);
                Reply::Vm(Seen::new(vm.desired, vm.generation))
            }
        };
        Some((true, told))
    }

    /// Deletes the VM with this id and API path. Returns the same as [`Self::told`].
    pub async fn delete_vm(&mut self, member: &Member, id: VmId, path: &str) -> Option<(bool, Reply)> {
        // The host may delete the disk before the reply arrives.
        self.census.asks_to_delete(id, false);
        let result = self.change(member, Request::new(Method::DELETE, format!("{path}?force=true"))).await;
        let told = self.told(result);
        if told.is_none() {
            self.census.asks_to_delete(id, true);
        }
        told
    }

    /// Sends a request about a VM. Returns whether the VM was deleted.
    async fn about_a_vm(&mut self, member: &Member, vm: &mut Owned) -> bool {
        let begin = self.history.moment();
        let what = self.dice.within(0..=9);
        let if_generation = vm.generation.filter(|_| self.dice.chance(500));
        let id = vm.id;
        // Name and id are both accepted.
        let word = if self.dice.chance(500) { vm.name.clone() } else { id.to_string() };
        let path = vm_path(&word);
        let verb = |verb| Request { if_generation, ..Request::new(Method::POST, format!("{path}:{verb}")) };
        if let Some(update) = self.updates.as_mut().and_then(Updates::choose) {
            if let Some((known, op)) = self.update(member, &path, update, if_generation).await {
                self.note(member, &vm.name, known, &op);
                self.history.vm(id, &vm.name, begin, known, op);
            }
            return false;
        }
        let (known, op) = match what {
            0..=4 => {
                let Some(seen) = self.read_vm(member, &word).await else { return false };
                vm.generation = seen.map(Seen::generation);
                (true, VmOp::Read(seen))
            }
            5..=6 => {
                let result = self.change(member, verb("start").with(json!({ "stay": true }))).await;
                let Some((known, told)) = self.told(result) else { return false };
                (known, VmOp::Start(if_generation, told))
            }
            7..=8 => {
                let stop = verb("stop").with(json!({ "grace_ms": 0 }));
                let result = self.change(member, stop).await;
                let Some((known, told)) = self.told(result) else { return false };
                (known, VmOp::Stop(if_generation, told))
            }
            _ => {
                let Some((known, told)) = self.delete_vm(member, id, &path).await else { return false };
                (known, VmOp::Delete(told))
            }
        };
        self.note(member, &vm.name, known, &op);
        let deleted = matches!(op, VmOp::Delete(_)) && known;
        self.history.vm(id, &vm.name, begin, known, op);
        deleted
    }

    /// Reads everything from every node, at the end of a run.
    pub async fn read_all(&self) {
        for member in self.running.all() {
            let cannot = || {
                let node = member.consensus.node();
                self.trace.wrong(format_args!("{node} cannot read although there are no more faults"));
            };
            for name in (0..=2).map(|n| format!("r{n}")) {
                let begin = self.history.moment();
                match self.read_image(&member, &name).await {
                    Some(found) => self.history.image(&name, begin, true, ImageOp::Read(found)),
                    None => return cannot(),
                }
            }
            for (id, name) in self.history.vms() {
                let begin = self.history.moment();
                match self.read_vm(&member, &name).await {
                    Some(found) => self.history.vm(id, &name, begin, true, VmOp::Read(found)),
                    None => return cannot(),
                }
            }
        }
    }
}
