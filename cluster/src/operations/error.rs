//! The common form of all errors: operations return a [`Failure`], and REST writes it as an [`ApiError`].

use blixard_agent_api::{AgentError, ProblemKind};
use blixard_api::vm::NO_DISK;
use blixard_api::{ApiError, Detail};
use http::StatusCode;

use crate::admission::AuthorityError;
use crate::errors::chain;
use crate::raft::ProposeError;
use crate::state::{NetworkRefusal, Refusal, UpdateRefusal};

/// What a user can do about an image that exceeds a quota.
pub(super) const OVER_IMAGE_QUOTA: &str = "blixard image prune -a --private removes unused images, blixard quota set --images SIZE raises the quota";

/// The error code of [`Failure::unknown`].
const OUTCOME_UNKNOWN: &str = "outcome_unknown";

/// Why a request failed.
#[derive(Debug, Clone)]
pub struct Failure {
    /// Status of the answer.
    pub status: StatusCode,
    /// The body. It has the id of a request only if it is from another node.
    pub body: Box<ApiError>,
    /// When to try again, in seconds.
    pub retry_after_s: Option<u32>,
    /// The revision of the other node, if it is from one.
    pub revision: Option<u64>,
}

impl Failure {
    fn new(status: StatusCode, error: &str, message: impl Into<String>) -> Self {
        let body = ApiError {
            error: error.into(),
            message: message.into(),
            details: Vec::new(),
            request_id: String::new(),
            suggestion: None,
            retryable: false,
        };
        Self { status, body: Box::new(body), retry_after_s: None, revision: None }
    }

    /// The failure of another node as one of this node.
    pub(super) fn into_own(mut self) -> Self {
        self.body.request_id.clear();
        Self { retry_after_s: None, revision: None, ..self }
    }

    /// Adds a detail, by which programs recognise the failure.
    #[must_use]
    pub fn about(mut self, field: &str, code: &str, message: impl Into<String>) -> Self {
        self.body.details.push(detail(field, code, message));
        self
    }

    /// Adds a suggestion for the user.
    #[must_use]
    pub fn suggest(mut self, suggestion: impl Into<String>) -> Self {
        self.body.suggestion = Some(suggestion.into());
        self
    }

    /// The message and the suggestion as one text, for a record.
    pub fn reason(self) -> String {
        match self.body.suggestion {
            Some(suggestion) => format!("{} ({suggestion})", self.body.message),
            None => self.body.message,
        }
    }

    /// Marks the failure as one where repeating the request may help.
    #[must_use]
    pub fn retryable(mut self) -> Self {
        self.body.retryable = true;
        self
    }

    /// Marks the failure as one where repeating the request may help after these seconds.
    #[must_use]
    pub fn retry_after(mut self, seconds: u32) -> Self {
        self.retry_after_s = Some(seconds);
        self.retryable()
    }

    /// 400: the request has the wrong form.
    pub fn malformed(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "malformed_request", message)
    }

    /// 401: the caller is unknown.
    pub fn unauthenticated(message: impl Into<String>) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "unauthenticated", message)
    }

    /// 403: the caller may not do this.
    pub fn denied(message: impl Into<String>) -> Self {
        Self::new(StatusCode::FORBIDDEN, "denied", message)
    }

    /// 404.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, "not_found", message)
    }

    /// 405.
    pub fn method_not_allowed(message: impl Into<String>) -> Self {
        Self::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", message)
    }

    /// 408: it took too long.
    pub fn timeout(message: impl Into<String>) -> Self {
        Self::new(StatusCode::REQUEST_TIMEOUT, "timeout", message).retryable()
    }

    /// 409: the request conflicts with the current state.
    pub fn conflict(message: impl Into<String>) -> Self {
        Self::new(StatusCode::CONFLICT, "conflict", message)
    }

    /// 410: the requested changes are no longer kept.
    pub fn compacted(message: impl Into<String>) -> Self {
        Self::new(StatusCode::GONE, "compacted", message)
    }

    /// 412: the object has changed since the client read it.
    pub fn generation(message: impl Into<String>) -> Self {
        Self::new(StatusCode::PRECONDITION_FAILED, "generation_mismatch", message)
    }

    /// 413.
    pub fn too_large(message: impl Into<String>) -> Self {
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", message)
    }

    /// 422: fields are wrong, all of them at once.
    pub fn invalid(details: Vec<Detail>) -> Self {
        let message = match details.as_slice() {
            [only] => format!("{}: {}", only.field, only.message),
            more => {
                let fields: Vec<&str> = more.iter().map(|d| d.field.as_str()).collect();
                format!("{} fields are wrong: {}", more.len(), fields.join(", "))
            }
        };
        let mut failure = Self::new(StatusCode::UNPROCESSABLE_ENTITY, "validation_error", message);
        failure.body.details = details;
        failure
    }

    /// 422 for a request whose form is right.
    pub fn unprocessable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, "validation_error", message)
    }

    /// 422 for one field.
    pub fn field(field: impl Into<String>, code: &str, message: impl Into<String>) -> Self {
        Self::invalid(vec![detail(field, code, message)])
    }

    /// 429.
    pub fn too_many_requests(message: impl Into<String>) -> Self {
        Self::new(StatusCode::TOO_MANY_REQUESTS, "too_many_requests", message)
    }

    /// 500: an internal error. Writes the message to the log.
    pub fn internal(message: impl Into<String>) -> Self {
        let message = message.into();
        tracing::error!("{message}");
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "internal", message)
    }

    /// 503: something that the request needs is not available.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", message).retryable()
    }

    /// 503: the request may have been applied, or may still be.
    pub fn unknown(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, OUTCOME_UNKNOWN, message).retryable()
    }

    /// True if the request may have been applied, or may still be.
    pub fn is_outcome_unknown(&self) -> bool {
        self.body.error == OUTCOME_UNKNOWN
    }

    /// 507: there is not enough room.
    pub fn no_capacity(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INSUFFICIENT_STORAGE, "no_capacity", message)
    }
}

/// What is wrong with one field.
pub fn detail(field: impl Into<String>, code: &str, message: impl Into<String>) -> Detail {
    Detail { field: field.into(), code: code.into(), message: message.into() }
}

impl From<ProposeError> for Failure {
    fn from(error: ProposeError) -> Self {
        let text = error.to_string();
        match error {
            ProposeError::NotLeader { .. } => {
                Self::unavailable(text).suggest("try again; blixard cluster status shows the leader")
            }
            ProposeError::Unknown(_) | ProposeError::Discarded => Self::unknown(text).suggest(
                "check whether it was done before you repeat it; with the same idempotency key it is safe",
            ),
            ProposeError::Revoked => Self::unauthenticated(text),
            ProposeError::Outdated | ProposeError::Behind => {
                Self::unavailable(text).suggest("try another node")
            }
            ProposeError::Level { .. } => {
                Self::conflict(text).suggest(crate::state::upgrade::Unfinished::SUGGESTION)
            }
            ProposeError::FullDisk(_) => Self::no_capacity(text).suggest(crate::state::FullDisk::SUGGESTION),
            ProposeError::Stopped(_) => {
                Self::unknown(text).suggest("look at the log of blixard-node; its disk may be full")
            }
        }
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        let text = refusal.to_string();
        match refusal {
            Refusal::NoVm => Self::not_found(text).suggest("blixard ps --all lists the VMs"),
            Refusal::NoImage(_) => Self::not_found(text)
                .suggest("blixard image ls lists the images, blixard pull IMAGE gets one from a registry"),
            Refusal::OldInit(_) => Self::conflict(text).suggest(crate::state::upgrade::Unfinished::SUGGESTION),
            Refusal::NoKernel(_) => Self::not_found(text).suggest(
                "blixard kernel ls lists the kernels, sudo blixard kernel import adds the host's own",
            ),
            Refusal::NoNetwork(_) => Self::field("spec.network", "not_found", text),
            Refusal::NoNode(_) => Self::not_found(text).suggest("blixard node ls lists the nodes"),
            Refusal::NoToken => Self::denied(text).suggest("create a new one: blixard cluster token create"),
            Refusal::TokenExpired => {
                Self::denied(text).suggest("create a new one: blixard cluster token create")
            }
            Refusal::TooManyTokens(_) | Refusal::TooManyNodes(_) => Self::no_capacity(text),
            Refusal::NodeNameTaken(_) => Self::conflict(text).suggest(
                "give the host another name (hostnamectl hostname NAME), restart blixard-node, and join again",
            ),
            Refusal::Access(refusal) => refusal.into(),
            Refusal::Address(refusal) => refusal.into(),
            Refusal::LastNode => Self::conflict(text),
            Refusal::Level { .. } => Self::conflict(text).suggest("install a newer version on the node"),
            Refusal::NodeBehind { .. } => {
                Self::conflict(text).suggest("install the new version on all nodes first: blixard node ls")
            }
            Refusal::Changed(_) => Self::conflict(text).suggest("check the current state, then try again"),
            Refusal::Initialised => Self::conflict(text),
            Refusal::Converting => Self::unavailable(text).retryable().suggest("try again in a moment"),
            Refusal::NotConverted(_) => Self::internal(text),
            Refusal::NameTaken { name, .. } => {
                Self::conflict(text).suggest(format!(
                "choose another name, change that VM: blixard update {name}, or remove it: blixard rm {name}"
            ))
            }
            Refusal::IdTaken(_) => Self::conflict(text).suggest("choose a new id for another VM"),
            Refusal::NetworkFull(name) => Self::no_capacity(text)
                .suggest(format!("remove VMs that are no longer needed, or: blixard network add-subnet {name}")),
            Refusal::TooMany(_) | Refusal::PlanFull => {
                Self::no_capacity(text).suggest("remove VMs that are no longer needed")
            }
            Refusal::OverQuota { project, .. } => Self::no_capacity(text).suggest(format!(
                "remove VMs of the project, or let an operator raise its quota: blixard quota set -p {project}"
            )),
            Refusal::OverImageQuota { .. } => Self::no_capacity(text).suggest(OVER_IMAGE_QUOTA),
            Refusal::DigestAsName(_) => Self::conflict(text).suggest("choose another name"),
            Refusal::TooManyImages { .. } => {
                Self::no_capacity(text).suggest("remove unused images: blixard image prune -a --private")
            }
            Refusal::QuotaBelowUse { .. } => {
                Self::conflict(text).suggest("set a limit that covers the current use, or reduce the use first")
            }
            Refusal::TooManyProjects(_) | Refusal::TooMuchApplied(_) | Refusal::TooManyRollouts(_) => Self::no_capacity(text),
            Refusal::Generation { .. } => {
                Self::generation(text).suggest("read the VM again, then decide whether to repeat the request")
            }
            Refusal::Version { .. } => {
                Self::generation(text).suggest("read it again, then decide whether to repeat the request")
            }
            Refusal::Runs(name) => {
                Self::conflict(text).suggest(format!("`blixard stop {name}` first, or `blixard rm -f {name}`"))
            }
            Refusal::NotRunning(name) => Self::conflict(text).suggest(format!("blixard start {name}")),
            Refusal::Leaving(_) => Self::conflict(text).suggest("wait until it is gone"),
            Refusal::InUse { step: None, .. } => Self::conflict(text).suggest("remove them first"),
            Refusal::InUse { step: Some(step), .. } => {
                Self::conflict(text).suggest(format!("remove them first: {step}"))
            }
            Refusal::NoRoom { .. } => Self::no_capacity(text).suggest(
                "remove or stop VMs there, or see where there is room: blixard run --dry-run --explain IMAGE",
            ),
            Refusal::Epoch { .. }
            | Refusal::NotReleased(_)
            | Refusal::NotSuspected(_)
            | Refusal::Reboots(_) => Self::conflict(text),
            Refusal::TooManyDown { .. } => Self::conflict(text)
                .suggest("check the network first; if the node is really down: blixard node down --force NODE"),
            Refusal::Volume(refusal) => refusal.into(),
            Refusal::Service(refusal) => refusal.into(),
            Refusal::Mesh(refusal) => refusal.into(),
            Refusal::Network(refusal) => match refusal {
                NetworkRefusal::Subnet(_) => Self::field("subnet", "out_of_range", text),
                NetworkRefusal::AddressOutside { .. } => Self::field("attachments.address", "out_of_range", text),
                NetworkRefusal::PortTwice(_) => Self::field("attachments.ports", "bad_format", text),
                NetworkRefusal::TooMany(_) | NetworkRefusal::NoFreePort { .. } => Self::no_capacity(text),
                NetworkRefusal::TooManyPorts { .. } => {
                    Self::no_capacity(text).suggest("publish fewer ports, or remove VMs that have some")
                }
                NetworkRefusal::PortTaken { owner, .. } if owner.is_service => {
                    Self::conflict(text).suggest("publish another port, or change that service")
                }
                NetworkRefusal::PortTaken { .. } => {
                    Self::conflict(text).suggest("publish another port, or remove that VM")
                }
                NetworkRefusal::OneSubnetOnly { network, .. } => Self::conflict(text).suggest(format!(
                    "make {network} the VM's first network that is not internal, or use a network with one subnet"
                )),
                NetworkRefusal::AddressTaken { .. } | NetworkRefusal::AddressReserved(_) => {
                    Self::conflict(text).suggest("choose another address, or leave it out to get a free one")
                }
                NetworkRefusal::NameTaken(_) | NetworkRefusal::Overlap { .. } => {
                    Self::conflict(text).suggest("blixard network ls lists the networks of a project")
                }
                NetworkRefusal::IsDefault | NetworkRefusal::AllPorts(_) => Self::conflict(text),
                NetworkRefusal::OwnPorts => Self::field("ports", "bad_format", text),
                NetworkRefusal::TooManyRanges(_) => Self::no_capacity(text),
            },
            Refusal::Update(refusal) => match refusal {
                UpdateRefusal::Shrinks { .. } => Self::field("spec.disk_mib", "out_of_range", text),
                UpdateRefusal::NotStopped { name, .. } => Self::conflict(text)
                    .suggest(format!("blixard stop {name}, then repeat the change, then blixard start {name}")),
                UpdateRefusal::ImageReplaced { image, .. } => {
                    Self::conflict(text).suggest(format!("to use the newer one, add: --image {image}"))
                }
                UpdateRefusal::Exchanging { name, image } => Self::conflict(text).suggest(format!(
                    "wait for that command, or repeat it; if `volume attach` no longer finds the disk, the VM \
                     has it: blixard update --image {image} {name}"
                )),
                UpdateRefusal::NothingToRescue(name) => {
                    Self::conflict(text).about("rescue", NO_DISK, "the VM has no disk").suggest(format!("blixard start {name}"))
                }
                UpdateRefusal::NoSnapshot { name, .. } => {
                    Self::conflict(text).suggest(format!("blixard snapshot ls {name}"))
                }
                UpdateRefusal::SnapshotElsewhere { snapshot, .. }
                | UpdateRefusal::OtherDevices { snapshot, .. } => Self::conflict(text).suggest(format!(
                    "let the snapshot continue as a VM of its own: blixard fork {snapshot} NEW-NAME"
                )),
            },
            Refusal::Secret(refusal) => refusal.into(),
            Refusal::Job(refusal) => refusal.into(),
            Refusal::Backup(refusal) => refusal.into(),
            Refusal::BackupRestore(refusal) => refusal.into(),
            Refusal::Schedule(refusal) => refusal.into(),
            Refusal::Notify(refusal) => refusal.into(),
            Refusal::Loss(refusal) => refusal.into(),
            Refusal::StateBackup(refusal) => refusal.into(),
            Refusal::Recovery(refusal) => refusal.into(),
            Refusal::Storage(refusal) => refusal.into(),
            Refusal::Move(refusal) => refusal.into(),
            Refusal::Standby(refusal) => refusal.into(),
            Refusal::KeyReused => Self::conflict(text).suggest("use a new key for a new request"),
        }
    }
}

impl From<AuthorityError> for Failure {
    fn from(error: AuthorityError) -> Self {
        match error {
            AuthorityError::Propose(error) => error.into(),
            AuthorityError::Refused(refusal) => refusal.into(),
            AuthorityError::Keys(error) => Self::internal(chain(&error)),
        }
    }
}

impl From<AgentError> for Failure {
    fn from(error: AgentError) -> Self {
        match &error {
            AgentError::Refused(problem) => match problem.kind {
                ProblemKind::NotFound => Self::not_found(problem.message.clone()),
                ProblemKind::NotNow => {
                    Self::conflict(problem.message.clone()).suggest("wait until the VM is ready")
                }
                ProblemKind::UnfitProcessor => Self::conflict(problem.message.clone()),
                ProblemKind::Invalid | ProblemKind::Stale => Self::internal(chain(&error)),
                ProblemKind::Host | ProblemKind::Busy | ProblemKind::NoRoom => {
                    Self::unavailable(problem.message.clone())
                }
            },
            AgentError::Unreachable(_) => Self::unavailable(chain(&error))
                .suggest("is blixard-agent running? systemctl status blixard-agent"),
            AgentError::OtherProtocol => Self::unavailable(chain(&error)),
            AgentError::Confused => Self::internal(chain(&error)),
        }
    }
}

/// Replaces the suggestion when the agent refuses: here it does not help to wait until the VM is ready.
pub(super) fn next_step(failure: Failure, step: &str) -> Failure {
    let refused = matches!(failure.status, StatusCode::CONFLICT | StatusCode::NOT_FOUND);
    if refused { failure.suggest(step) } else { failure }
}
