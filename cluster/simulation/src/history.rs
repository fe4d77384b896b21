//! The requests of clients with their replies, and the check that these are linearizable. Names of images are
//! modelled as registers, VMs by their generations.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use blixard_api::VmId;
use blixard_api::vm::Desired;
use blixard_util::locks::ignore_poison;

use crate::linear::{Call, Model, is_linearizable};

/// A request about the name of an image, with its reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ImageOp {
    /// Point it to this content.
    Put(u64),
    /// Delete it. The reply is whether it existed.
    Delete(Option<bool>),
    /// Read what it points to.
    Read(Option<u64>),
}

struct Image;

impl Model for Image {
    type State = Option<u64>;
    type Op = ImageOp;

    fn after(state: &Option<u64>, op: &ImageOp) -> Vec<Option<u64>> {
        let if_so = |so: bool, state| if so { vec![state] } else { Vec::new() };
        match op {
            ImageOp::Put(content) => vec![Some(*content)],
            ImageOp::Delete(was_there) => if_so(was_there.is_none_or(|was| was == state.is_some()), None),
            ImageOp::Read(found) => if_so(found == state, *state),
        }
    }
}

/// A VM as a client sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Seen {
    /// Its desired state is running.
    Running(u64),
    /// Its desired state is stopped.
    Stopped(u64),
    /// It is being removed.
    Gone(u64),
}

impl Seen {
    /// From the desired state and the generation.
    pub fn new(desired: Desired, generation: u64) -> Self {
        match desired {
            Desired::Running => Self::Running(generation),
            Desired::Stopped => Self::Stopped(generation),
            Desired::Gone | Desired::Unknown(_) => Self::Gone(generation),
        }
    }
}

/// The reply to a change of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reply {
    /// It is unknown whether the VM was changed.
    Unknown,
    /// The VM after the change.
    Vm(Seen),
    /// There is no such VM.
    NoVm,
    /// The VM is being removed.
    Leaving,
    /// The VM has another generation, which is this.
    Generation(u64),
}

/// A request about a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VmOp {
    /// Create it.
    Create(Reply),
    /// Create it suspended, so that it waits for its first start.
    Suspend(Reply),
    /// Start it, if it has this generation.
    Start(Option<u64>, Reply),
    /// Stop it, if it has this generation.
    Stop(Option<u64>, Reply),
    /// Stop it and start it again, if it has this generation.
    Restart(Option<u64>, Reply),
    /// Change its configuration, if it has this generation.
    Change(Option<u64>, Reply),
    /// Remove it.
    Delete(Reply),
    /// Read it.
    Read(Option<Seen>),
}

struct Vm;

impl Vm {
    /// The possible next states, each with its reply.
    fn changed(state: Option<Seen>, op: &VmOp) -> Vec<(Option<Seen>, Reply)> {
        let same = |seen| vec![(Some(seen), Reply::Vm(seen))];
        let to = |seen| vec![(Some(seen), Reply::Vm(seen))];
        match (op, state) {
            (VmOp::Create(_), None) => to(Seen::Running(1)),
            (VmOp::Suspend(_), None) => to(Seen::Stopped(1)),
            // Only one client knows the id, and it creates the VM once.
            (VmOp::Create(_) | VmOp::Suspend(_), Some(_)) | (VmOp::Read(_), _) => Vec::new(),
            (_, None) => vec![(None, Reply::NoVm)],
            (
                VmOp::Start(Some(wanted), _)
                | VmOp::Stop(Some(wanted), _)
                | VmOp::Restart(Some(wanted), _)
                | VmOp::Change(Some(wanted), _),
                Some(seen),
            ) if *wanted != seen.generation() => {
                vec![(state, Reply::Generation(seen.generation()))]
            }
            (
                VmOp::Start(..) | VmOp::Stop(..) | VmOp::Restart(..) | VmOp::Change(..),
                Some(Seen::Gone(_)),
            ) => {
                vec![(state, Reply::Leaving)]
            }
            (VmOp::Restart(..), Some(seen)) => to(Seen::Running(seen.generation() + 1)),
            // It may have this configuration already.
            (VmOp::Change(..), Some(seen @ Seen::Running(generation))) => {
                [same(seen), to(Seen::Running(generation + 1))].concat()
            }
            (VmOp::Change(..), Some(seen @ Seen::Stopped(generation))) => {
                [same(seen), to(Seen::Stopped(generation + 1))].concat()
            }
            (VmOp::Start(..), Some(Seen::Stopped(generation))) => to(Seen::Running(generation + 1)),
            // A VM that has ended is started again.
            (VmOp::Start(..), Some(seen @ Seen::Running(generation))) => {
                [same(seen), to(Seen::Running(generation + 1))].concat()
            }
            (VmOp::Stop(..), Some(Seen::Running(generation))) => to(Seen::Stopped(generation + 1)),
            (VmOp::Stop(..), Some(seen @ Seen::Stopped(_))) => same(seen),
            (VmOp::Delete(_), Some(seen @ Seen::Gone(_))) => same(seen),
            (VmOp::Delete(_), Some(seen)) => to(Seen::Gone(seen.generation() + 1)),
        }
    }
}

impl Seen {
    /// How often it has changed.
    pub fn generation(self) -> u64 {
        match self {
            Self::Running(generation) | Self::Stopped(generation) | Self::Gone(generation) => generation,
        }
    }
}

impl Model for Vm {
    type State = Option<Seen>;
    type Op = VmOp;

    fn after(state: &Option<Seen>, op: &VmOp) -> Vec<Option<Seen>> {
        // A VM that is being removed can be gone at any time.
        let gone = matches!(state, Some(Seen::Gone(_))).then_some(None);
        let from = [Some(*state), gone].into_iter().flatten();
        from.flat_map(|state| match op {
            VmOp::Read(found) if *found == state => vec![state],
            VmOp::Read(_) => Vec::new(),
            VmOp::Create(told)
            | VmOp::Suspend(told)
            | VmOp::Start(_, told)
            | VmOp::Stop(_, told)
            | VmOp::Restart(_, told)
            | VmOp::Change(_, told)
            | VmOp::Delete(told) => {
                let fits = |answer: &Reply| *told == Reply::Unknown || answer == told;
                Self::changed(state, op)
                    .into_iter()
                    .filter(|(_, answer)| fits(answer))
                    .map(|(s, _)| s)
                    .collect()
            }
        })
        .collect()
    }
}

#[derive(Debug, Default)]
struct Inner {
    time: u64,
    images: BTreeMap<String, Vec<Call<ImageOp>>>,
    /// Each with its name.
    vms: BTreeMap<VmId, (String, Vec<Call<VmOp>>)>,
}

/// The history of one run. Clones are the same one.
#[derive(Debug, Clone, Default)]
pub struct History(Arc<Mutex<Inner>>);

impl History {
    fn inner(&self) -> MutexGuard<'_, Inner> {
        ignore_poison(self.0.lock())
    }

    /// A logical time later than all before it.
    pub fn moment(&self) -> u64 {
        let mut inner = self.inner();
        inner.time += 1;
        inner.time
    }

    /// Records a request about an image. `known`: whether it is known what the request did.
    pub fn image(&self, name: &str, begin: u64, known: bool, op: ImageOp) {
        let end = known.then(|| self.moment());
        self.inner().images.entry(name.to_owned()).or_default().push(Call { begin, end, op });
    }

    /// Records a request about a VM. `known`: whether it is known what the request did.
    pub fn vm(&self, vm: VmId, name: &str, begin: u64, known: bool, op: VmOp) {
        let end = known.then(|| self.moment());
        let mut inner = self.inner();
        let (_, calls) = inner.vms.entry(vm).or_insert_with(|| (name.to_owned(), Vec::new()));
        calls.push(Call { begin, end, op });
    }

    /// All VMs that clients asked for.
    pub fn vms(&self) -> Vec<(VmId, String)> {
        self.inner().vms.iter().map(|(vm, (name, _))| (*vm, name.clone())).collect()
    }

    /// Returns what is not linearizable, and how many answered requests were checked.
    pub fn judge(&self) -> (Vec<String>, usize) {
        let inner = self.inner();
        let mut wrong = Vec::new();
        for (name, calls) in &inner.images {
            if !is_linearizable::<Image>(None, calls) {
                wrong.push(format!("what clients saw of image {name} is not linearizable: {calls:?}"));
            }
        }
        for (vm, (name, calls)) in &inner.vms {
            if !is_linearizable::<Vm>(None, calls) {
                wrong.push(format!("what clients saw of VM {name} ({vm}) is not linearizable: {calls:?}"));
            }
        }
        let images = inner.images.values().flatten().filter(|call| call.end.is_some()).count();
        let vms = inner.vms.values().flat_map(|(_, calls)| calls).filter(|call| call.end.is_some()).count();
        (wrong, images + vms)
    }
}
