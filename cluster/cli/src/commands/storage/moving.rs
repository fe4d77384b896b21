//! `volume move`. The cluster does the work, and this command follows it.

use std::time::{Duration, Instant};

use blixard_api::client::ClientError;
use blixard_api::endpoint;
use blixard_api::moves::{MoveSubject, MoveView};
use blixard_api::placement::OnNodeLoss;
use blixard_api::storage::{LOCAL, MoveVolume, Moving, named};
use blixard_api::vm::VmView;
use blixard_api::volume::NamedVolume;
use clap::Args;
use serde::Serialize;

use crate::error::{CliError, code};
use crate::local::signals::interrupted;
use crate::output::progress::Progress;
use crate::output::results::created;
use crate::remote::context::Context;
use crate::remote::moves;
use crate::units::show_bytes;

/// First and longest pause between two reads.
const PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(500));
/// For how long a node may be unreachable, or a cluster without a leader.
const PATIENCE: Duration = Duration::from_secs(60);

/// Options of `volume move`.
#[derive(Debug, Args)]
pub struct MoveOptions {
    /// Name or id of a volume, or vm:NAME for the disk of a VM
    volume: String,
    /// Storage that gets the data, or `local` for the disk of a host
    #[arg(long, value_name = "NAME", required_unless_present_any = ["cancel", "node"])]
    storage: Option<String>,
    /// The node that gets the data [default: that of its VMs, or its present one]
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Return as soon as the cluster has accepted the request
    #[arg(short, long)]
    detach: bool,
    /// End a move that is not complete; the data stays where it was
    #[arg(long, conflicts_with_all = ["storage", "node", "detach"])]
    cancel: bool,
}

/// What is moved.
#[derive(Serialize)]
#[serde(untagged)]
enum Moved {
    Volume(Box<NamedVolume>),
    Disk(Box<VmView>),
}

impl From<NamedVolume> for Moved {
    fn from(volume: NamedVolume) -> Self {
        Self::Volume(Box::new(volume))
    }
}

impl From<VmView> for Moved {
    fn from(vm: VmView) -> Self {
        Self::Disk(Box::new(vm))
    }
}

impl Moved {
    /// Its name on the command line.
    fn name(&self) -> String {
        match self {
            Self::Volume(volume) => volume.name.clone(),
            Self::Disk(vm) => format!("vm:{}", vm.name),
        }
    }

    /// Its storage, its move and its size in MiB.
    fn facts(&self) -> (Option<&str>, Option<&Moving>, u64) {
        match self {
            Self::Volume(volume) => (volume.storage.as_deref(), volume.moving.as_ref(), volume.size_mib),
            Self::Disk(vm) => (vm.spec.storage.as_deref(), vm.moving.as_ref(), vm.spec.disk_mib),
        }
    }

    /// A volume is read by its name, because the move gives it another id.
    async fn read_again(&self, Context { client, project, .. }: &Context) -> Result<Self, ClientError> {
        Ok(match self {
            Self::Volume(volume) => {
                client.call(endpoint::GetVolume.at((project, &volume.name))).await?.into()
            }
            Self::Disk(vm) => client.call(endpoint::GetVm.at((project, &vm.id.to_string()))).await?.into(),
        })
    }
}

/// `volume move`.
pub async fn run(context: &Context, options: MoveOptions) -> Result<u8, CliError> {
    let (client, project, name) = (&context.client, &context.project, &options.volume);
    if let Some(code) = between_nodes(context, &options).await? {
        return Ok(code);
    }
    let wanted = options.storage.map(|storage| MoveVolume { storage, node: options.node });
    let mut moved: Moved = match (name.strip_prefix("vm:"), &wanted) {
        (Some(vm), Some(wanted)) => {
            client.call(endpoint::MoveVmDisk.at((project, vm)).json(wanted)).await?.into()
        }
        (Some(vm), None) => client.call(endpoint::CancelVmDiskMove.at((project, vm))).await?.into(),
        (None, Some(wanted)) => {
            client.call(endpoint::MoveVolume.at((project, name)).json(wanted)).await?.into()
        }
        (None, None) => client.call(endpoint::CancelVolumeMove.at((project, name))).await?.into(),
    };
    let name = moved.name();
    if let Some(MoveVolume { storage, .. }) = wanted.filter(|_| !options.detach) {
        let size = show_bytes(moved.facts().2.saturating_mul(1 << 20));
        let progress = Progress::start(context.output, &format!("moving {name} ({size}) to {storage}"));
        progress.step("copying");
        moved = tokio::select! {
            biased;
            () = interrupted() => Err(unfinished(context, &name, "interrupted", code::INTERRUPTED)),
            moved = follow(context, moved, &storage) => moved,
        }?;
        progress.finish(&format!("moved {name} to {storage}"));
        note_waiting_vms(context, &moved).await;
    }
    created(context.output, &moved, &name)
}

/// Begins or cancels a move from one node to another. Returns `None` if the command is about a storage.
async fn between_nodes(context: &Context, options: &MoveOptions) -> Result<Option<u8>, CliError> {
    let (client, project, whole) = (&context.client, &context.project, &options.volume);
    let (subject, name) =
        whole.strip_prefix("vm:").map_or((MoveSubject::Volume, whole.as_str()), |vm| (MoveSubject::Vm, vm));
    if options.cancel {
        let Some(one) = unfinished_move(context, subject, name).await? else { return Ok(None) };
        return created(
            context.output,
            &client.call(endpoint::CancelMove.at((project, &one.id.to_string()))).await?,
            whole,
        )
        .map(Some);
    }
    let Some(node) = options.node.as_deref().filter(|_| options.storage.is_none()) else { return Ok(None) };
    let mut moved = client.migrate(project, (subject, name), &moves::request(Some(node))?).await?;
    if !options.detach {
        moved = moves::watch(context, moved).await?;
    }
    created(context.output, &moved, whole).map(Some)
}

/// The unfinished move between nodes of the volume or VM with this name or id.
async fn unfinished_move(
    Context { client, project, .. }: &Context,
    subject: MoveSubject,
    given: &str,
) -> Result<Option<MoveView>, ClientError> {
    let mut all = client.call(endpoint::ListMoves.at([project])).await?.items;
    all.retain(|one| !one.phase.has_ended());
    if all.is_empty() {
        return Ok(None);
    }
    // A move lists only names.
    Ok(if subject == MoveSubject::Vm {
        let name = client.call(endpoint::GetVm.at((project, given))).await?.name;
        all.into_iter().find(|one| one.vms.contains(&name))
    } else {
        let name = client.call(endpoint::GetVolume.at((project, given))).await?.name;
        all.into_iter().find(|one| one.volumes.contains(&name))
    })
}

async fn follow(context: &Context, mut moved: Moved, target: &str) -> Result<Moved, CliError> {
    let (name, mut pause, mut answered) = (moved.name(), PAUSES.0, Instant::now());
    loop {
        let (storage, moving, _) = moved.facts();
        let (on, project) = (storage.unwrap_or(LOCAL), &context.project);
        match moving {
            None if storage == named(Some(target)) => return Ok(moved),
            None => {
                return Err(CliError::Vm {
                    message: format!("the move was cancelled, and {name} is still on {on}"),
                    suggestion: format!("blixard volume move -p {project} {name} --storage {target}"),
                    code: code::CONFLICT,
                });
            }
            Some(Moving { problem: Some(problem), .. }) => {
                return Err(CliError::Vm {
                    message: format!("cannot move {name}, which is unchanged on {on}: {problem}"),
                    suggestion: format!(
                        "remove the cause and repeat the command, or give up: blixard volume move -p {project} \
                         {name} --cancel"
                    ),
                    code: code::ERROR,
                });
            }
            Some(_) => {}
        }
        tokio::time::sleep(pause).await;
        pause = pause.saturating_mul(2).min(PAUSES.1);
        match moved.read_again(context).await {
            Ok(now) => (moved, answered) = (now, Instant::now()),
            Err(error) if error.retryable() && answered.elapsed() < PATIENCE => {}
            Err(error) if error.status() == Some(404) => return Err(error.into()),
            Err(error) => {
                let error = CliError::from(error);
                return Err(unfinished(context, &name, &error.to_api().message, error.code()));
            }
        }
    }
}

fn unfinished(Context { project, .. }: &Context, name: &str, cause: &str, code: u8) -> CliError {
    CliError::Vm {
        message: format!("{cause}; the move continues in the cluster"),
        suggestion: format!(
            "repeat the command to wait for it, or end it: blixard volume move -p {project} {name} --cancel"
        ),
        code,
    }
}

/// Names the VMs that could restart on another node now, but are set to wait.
async fn note_waiting_vms(context: &Context, moved: &Moved) {
    let mut names = match moved {
        Moved::Volume(volume) => volume.used_by.iter().map(|user| &user.vm).collect(),
        Moved::Disk(vm) => vec![&vm.name],
    };
    names.dedup();
    for name in names.into_iter().filter(|_| moved.facts().0.is_some()) {
        // The move is complete, also for a user who may not read these VMs.
        let Ok(vm) = context.client.call(endpoint::GetVm.at((&context.project, name))).await else {
            continue;
        };
        if vm.spec.placement.on_node_loss == OnNodeLoss::Wait && !vm.must_wait_with(&vm.attachments) {
            let loss = if vm.spec.storage.is_some() { "" } else { ", where its own disk begins empty" };
            context.note(&format!(
                "{name} still waits for its node if that is lost. To start it on another node{loss}: \
                 blixard update -p {} --on-node-loss restart {name}",
                context.project
            ));
        }
    }
}
