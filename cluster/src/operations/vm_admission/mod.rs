//! Decides whether a caller may give a VM or job its settings. Every request, rehearsal and restore asks
//! [`admit`], and only its result becomes a command that [`Api::propose_admitted`](super::Api) takes.
//!
//! * `placement`: tolerations, devices and preemption
//! * `ports`: the ports that hosts need themselves
//! * `lifetime`: automatic removal and expiry
//! * `docker_socket`: the rights that a VM gets through Docker's socket
//! * `wanted`: the requests that have settings
//! * `commands`: the commands for admitted requests

mod commands;
mod docker_socket;
mod lifetime;
mod placement;
pub(super) mod ports;
mod wanted;

use std::ops::Deref;

use blixard_api::attachments::Attachments;
use blixard_api::vm::VmSpec;
use blixard_policy::Action;

pub(super) use self::commands::Begin;
pub(super) use self::wanted::{Fork, Renewal, default_name, spec_of_fork};
use super::Failure;
use super::authz::Grant;
use crate::state::State;

/// What has passed [`admit`]. Its settings cannot be changed any more.
#[derive(Clone)]
pub(super) struct Admitted<T>(T);

impl<T> Deref for Admitted<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// A request that gives settings to VMs or jobs. It replaces a `B`.
pub(super) trait Wanted<B> {
    /// The settings of each of its VMs and jobs.
    fn settings<'a>(&'a mut self, before: &'a B) -> Vec<Settings<'a>>;
}

/// What one VM or job would get.
pub(super) struct Settings<'a> {
    name: &'a str,
    spec: &'a mut VmSpec,
    attachments: &'a Attachments,
    origin: Origin<'a>,
}

/// Where settings come from.
#[derive(Clone, Copy)]
enum Origin<'a> {
    New,
    /// The state copies them from the parent of a fork, so they cannot be narrowed.
    Copied,
    /// They replace these, and what stays needs no permission.
    Changed {
        name: &'a str,
        spec: &'a VmSpec,
        attachments: Option<&'a Attachments>,
    },
}

/// Checks the settings that need actions of their own. It also settles which devices a request means, and
/// limits its preemptions to its project unless the caller may preempt others.
///
/// # Errors
/// 403; 409 for the port of a node; 422 for devices or ports that no VM can have.
pub(super) fn admit<B, T: Wanted<B>>(
    caller: &Grant,
    state: &State,
    mut wanted: T,
    before: B,
) -> Result<Admitted<T>, Failure> {
    for Settings { name, spec, attachments, origin } in wanted.settings(&before) {
        let had = match origin {
            Origin::Changed { attachments, .. } => attachments,
            Origin::New | Origin::Copied => None,
        };
        had.into_iter().chain([attachments]).try_for_each(|it| caller.user().check_mounts(name, it))?;
        if attachments.shares.iter().any(|mount| had.is_none_or(|had| !had.shares.contains(mount))) {
            caller.need(Action::ShareMount)?;
        }
        docker_socket::permit(caller, attachments, had)?;
        placement::confine(caller, state, spec, origin)?;
        placement::check_awake(&spec.placement, attachments)?;
        ports::permit(caller, state, &attachments.ports, had.map_or(&[][..], |had| &had.ports))?;
        lifetime::permit(caller, name, spec, origin)?;
    }
    Ok(Admitted(wanted))
}
