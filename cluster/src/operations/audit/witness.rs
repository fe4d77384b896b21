//! Describes requests for the audit log.
//!
//! A description consists of names and numbers that are chosen here one by one. Nothing is taken from the
//! serialised form of a command, so a new command or field cannot bring a secret into the log.

use std::sync::{Arc, Mutex};

use blixard_agent_api::plan::Inactive;
use blixard_api::audit::Activity;
use blixard_api::expiry::{Expiry, ExpiryAction};
use blixard_api::network::split_name;
use blixard_api::{ProjectStr, check_name};
use blixard_policy::Action;
use blixard_util::locks::ignore_poison;
use http::StatusCode;

use crate::auth::sha256_hex;
use crate::operations::Api;
use crate::state::access::AccessCommand;
use crate::state::address::AddressCommand;
use crate::state::backup::BackupCommand;
use crate::state::moves::MoveCommand;
use crate::state::notify::NotifyCommand;
use crate::state::{
    Command, JobCommand, MemberCommand, NetworkCommand, State, VolumeCommand, split_image_key,
};

/// Longest name or detail in characters.
const TEXT_MAX: usize = 512;
/// Initial capacity for the description of a request. Most descriptions fit.
const USUAL_BYTES: usize = 256;
/// Length of the beginning of a digest that names a join token or the text of a policy.
const DIGEST_SHOWN: usize = 12;

tokio::task_local! {
    /// The request that the present task serves.
    static ACTIVITY: Arc<Mutex<Activity>>;
}

/// A name from the path of a request. What is not a name may be a secret that was pasted by mistake.
pub fn shown(action: Action, name: &str) -> String {
    let is_name = |part: &str| {
        check_name(part, false).is_ok()
            || check_name(&part.to_ascii_lowercase().replace(['_', '.'], "-"), false).is_ok()
    };
    let is_of_image = matches!(
        action,
        Action::ImageTag
            | Action::ImageDelete
            | Action::ProjectImageRead
            | Action::ProjectImageTag
            | Action::ProjectImageDelete
            | Action::KernelImport
    );
    match action {
        Action::JoinTokenDelete => plain(name.to_owned()).chars().take(DIGEST_SHOWN).collect(),
        _ if name.is_empty() || name.splitn(2, '@').all(is_name) => name.to_owned(),
        _ if is_of_image && check_name(name, true).is_ok() => name.to_owned(),
        _ => "(invalid)".to_owned(),
    }
}

/// Lines are printed on terminals as they are, because their hashes cover their bytes.
fn plain(text: String) -> String {
    let is_plain = |c: char| c.is_ascii_graphic() || c == ' ';
    if text.len() <= TEXT_MAX && text.chars().all(is_plain) {
        return text;
    }
    text.chars().take(TEXT_MAX).map(|c| if is_plain(c) { c } else { '?' }).collect()
}

/// An activity as it stands in the log.
pub fn text(mut activity: Activity) -> Option<String> {
    for text in [&mut activity.by, &mut activity.node, &mut activity.name, &mut activity.detail] {
        *text = plain(std::mem::take(text));
    }
    let mut json = Vec::with_capacity(USUAL_BYTES);
    serde_json::to_writer(&mut json, &activity).ok()?;
    String::from_utf8(json).ok()
}

/// Names the object of the present request, if only its body has it.
pub fn about(name: &str) {
    ACTIVITY.try_with(|activity| name.clone_into(&mut ignore_poison(activity.lock()).name)).ok();
}

/// The request that the present task serves.
pub fn present() -> Option<Activity> {
    ACTIVITY.try_with(|activity| ignore_poison(activity.lock()).clone()).ok()
}

/// Runs work for the request of another task or node. The commands that it proposes name that request.
pub async fn on_behalf<F: Future>(request: Option<Activity>, work: F) -> F::Output {
    match request {
        Some(activity) => ACTIVITY.scope(Arc::new(Mutex::new(activity)), work).await,
        None => work.await,
    }
}

/// Describes a command that the present request proposes. Returns `None` for the node's own commands.
pub fn describe(api: &Api, command: &Command) -> Option<String> {
    // The request whose response is kept has its own lines.
    if matches!(command, Command::KeepResponse(_)) {
        return None;
    }
    let mut activity = present()?;
    let state = api.consensus.replica().state();
    command.kind().clone_into(&mut activity.command);
    add_particulars(&state, command.unconditional(), &mut activity);
    drop(state);
    text(activity)
}

/// The end of a description that names an expiry.
fn expires(expiry: Option<Expiry>) -> String {
    let Some(Expiry { ttl_ms, action }) = expiry else { return String::new() };
    format!(", {} after {ttl_ms} ms", if action == ExpiryAction::Suspend { "suspend" } else { "remove" })
}

/// Adds what the path of the request does not say. Other commands have only the object of the path.
fn add_particulars(state: &State, command: &Command, activity: &mut Activity) {
    let short = |digest: &str| digest.chars().take(DIGEST_SHOWN).collect::<String>();
    let own = |name: &str| split_name(ProjectStr::NONE, name).1.to_owned();
    let (name, detail) = match command {
        Command::CreateVm { id, name, spec, .. } | Command::CreateStoppedVm { id, name, spec, .. } => {
            let removal = if spec.auto_remove.is_some() { ", auto_remove" } else { "" };
            (Some(name.clone()), format!("id {id}, image {}{removal}{}", spec.image, expires(spec.expiry)))
        }
        Command::ForkVm { id, name, own, .. } => (None, format!("as {name}, id {id}{}", expires(own.expiry))),
        Command::RenewVm { id, renewal, .. } => {
            let expiry = renewal.applied_to(state.vm(*id).and_then(|vm| vm.spec.expiry));
            (None, expiry.map_or_else(|| "no expiry".to_owned(), |_| format!("renew{}", expires(expiry))))
        }
        Command::SetInactive { inactive, .. } => {
            let verb = match inactive {
                Some(Inactive::Paused) => "pause",
                Some(Inactive::Suspended) => "suspend",
                None => "resume",
            };
            (None, verb.to_owned())
        }
        Command::Move(MoveCommand::Begin(new)) => {
            let to = state.node(new.to).map(|node| node.name.as_str()).unwrap_or_default();
            let restart = if new.may_restart { ", may restart" } else { "" };
            (None, format!("to {to}, id {}{restart}", new.id))
        }
        Command::UpdateVm { id, update, .. } => {
            let Some(vm) = state.vm(*id) else { return };
            let (old, new) = (&vm.spec, &update.spec);
            let changes = [
                (vm.name != update.name).then(|| format!("name {}", update.name)),
                (old.image != new.image).then(|| format!("image {}", new.image)),
                (old.env != new.env).then(|| "environment".to_owned()),
                (old.command != new.command || old.entrypoint != new.entrypoint)
                    .then(|| "command".to_owned()),
                (old.process != new.process).then(|| "process".to_owned()),
                (old.labels != new.labels).then(|| "labels".to_owned()),
                (old.auto_remove != new.auto_remove).then(|| "auto_remove".to_owned()),
                (old.expiry != new.expiry).then(|| "expiry".to_owned()),
                (old.annotations != new.annotations).then(|| "annotations".to_owned()),
                (*vm.shown_attachments() != update.attachments).then(|| "attachments".to_owned()),
            ];
            (None, changes.into_iter().flatten().collect::<Vec<_>>().join(", "))
        }
        Command::DeleteVm { force: true, .. } => (None, "forced".to_owned()),
        Command::DeleteVmKeepingDisk { force, keep, .. } => {
            (None, format!("{}kept disk {}", if *force { "forced, " } else { "" }, keep.word()))
        }
        Command::PutImage(image) => (Some(image.name.clone()), image.blob.digest.to_string()),
        Command::TagImage { image, name } => {
            (Some(split_image_key(image).1.to_owned()), format!("as {name}"))
        }
        Command::PutKernel(kernel) => (Some(kernel.name.clone()), kernel.kernel.digest.to_string()),
        Command::DeleteImage { name } => (Some(split_image_key(name).1.to_owned()), String::new()),
        Command::DeleteKernel { name } => (Some(name.clone()), String::new()),
        Command::Volume(VolumeCommand::Create(volume)) => {
            activity.project.clone_from(&volume.project);
            (Some(volume.name.clone()), volume.copy_of.map(|id| format!("copy of {id}")).unwrap_or_default())
        }
        Command::Volume(VolumeCommand::Grow { size_mib, .. }) => (None, format!("to {size_mib} MiB")),
        Command::Network(NetworkCommand::Create { name, v4, .. }) => (Some(own(name)), v4.to_string()),
        Command::Network(NetworkCommand::AddSubnet { subnet, .. }) => (None, subnet.to_string()),
        Command::Network(NetworkCommand::Update { ipv4_names_only, internal, .. }) => {
            let names = ipv4_names_only.map(|only| format!("ipv6_names {}", !only));
            let all = names.into_iter().chain(internal.map(|internal| format!("internal {internal}")));
            (None, all.collect::<Vec<_>>().join(", "))
        }
        Command::Network(NetworkCommand::Allow { from, .. }) => (None, format!("from {from}")),
        Command::Service(service) => {
            (Some(service.name.clone()), crate::operations::services::summary(service))
        }
        Command::Job(JobCommand::Put(job)) => (Some(job.name.clone()), format!("image {}", job.spec.image)),
        Command::Access(AccessCommand::PutPolicy { text, .. }) => {
            (None, format!("sha256 {}", short(&sha256_hex(text.as_bytes()))))
        }
        Command::Address(command) => match command.as_ref() {
            AddressCommand::PutPool(pool) => {
                (None, pool.ranges.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))
            }
            AddressCommand::Add(claim) => {
                (claim.address.map(|it| it.to_string()), format!("for {}", claim.target))
            }
            AddressCommand::Release(_, address) => (Some(address.to_string()), String::new()),
            _ => return,
        },
        Command::Backup(command) => match command.as_ref() {
            BackupCommand::PutTarget { place, .. } => (None, place.to_string()),
            BackupCommand::Create(new) => (Some(new.id.to_string()), new.subject.to_string()),
            BackupCommand::Change { id, .. } => (Some(id.to_string()), String::new()),
            _ => return,
        },
        Command::Notify(command) => match command.as_ref() {
            NotifyCommand::Put(notifier, _) => (None, notifier.server.clone()),
            _ => return,
        },
        Command::Secret(secret) => {
            activity.project.clone_from(&secret.project);
            (Some(secret.name.clone()), String::new())
        }
        Command::Member(command) => match command.as_ref() {
            MemberCommand::PutApiToken(token) => (Some(token.name.clone()), token.rights.to_string()),
            MemberCommand::PutJoinToken(token) => (Some(short(&token.sha256)), String::new()),
            MemberCommand::Join { token, facts } => {
                (Some(facts.name.clone()), format!("join token {}", short(token)))
            }
            MemberCommand::RaiseLevel { level, .. } => (None, format!("to {level}")),
            _ => return,
        },
        _ => return,
    };
    activity.name = name.unwrap_or_else(|| std::mem::take(&mut activity.name));
    activity.detail = detail;
}

/// Follows one request that may change something.
pub struct Witness<'a> {
    api: &'a Api,
    activity: Arc<Mutex<Activity>>,
    /// Whether the request gets a line of its own. That is also so if the client leaves before the answer.
    is_noted: bool,
}

impl<'a> Witness<'a> {
    /// Begins to follow a request.
    pub fn new(api: &'a Api, action: Action, activity: Activity) -> Self {
        // These matter, although their handlers propose no command.
        let is_noted = matches!(
            action,
            Action::VmExec
                | Action::VmConsole
                | Action::VmExport
                | Action::VolumeExport
                | Action::VolumeImport
                | Action::VolumeRestore
                | Action::KeptDiskAttach
                | Action::KeptDiskDelete
                | Action::KeptVolumeAttach
                | Action::KeptVolumeDelete
                | Action::ImagePull
                | Action::ImageSave
                | Action::ProjectImagePull
                | Action::ProjectImageSave
                | Action::ClusterInit
                | Action::ClusterTransferLeader
                | Action::ClusterReadRecoveryKey
                | Action::ClusterBackUp
                | Action::ClusterRestore
                | Action::ConfigReload
                | Action::NotifierTest
                | Action::Other
        );
        Self { api, activity: Arc::new(Mutex::new(activity)), is_noted }
    }

    /// Runs the handler. The commands that it proposes name the request.
    pub fn watch<F: Future>(&self, handler: F) -> impl Future<Output = F::Output> + use<F> {
        ACTIVITY.scope(Arc::clone(&self.activity), handler)
    }

    /// The request.
    pub fn activity(&self) -> Activity {
        ignore_poison(self.activity.lock()).clone()
    }

    /// The request has an answer.
    pub fn end(mut self, status: StatusCode) {
        self.is_noted &= !status.is_client_error();
    }
}

impl Drop for Witness<'_> {
    fn drop(&mut self) {
        if self.is_noted {
            self.api.guard.notes.allowed(self.api, self.activity());
        }
    }
}
