//! The key with which clients make the digests of an application's secret files. It is derived from a key in
//! `secret-keys`, so neither a viewer nor the reader of a backup can check a guess of such a file.

use blixard_api::application::{compose_secret_parts, key_name};
use blixard_policy::Action;

use crate::auth::secret_keys::SecretKey;
use crate::operations::Context;

/// The key for the application of a request, if its caller may have it.
pub(in crate::operations) async fn for_caller(cx: &Context) -> Option<String> {
    let Context { api, caller, project, name, .. } = cx;
    let may =
        caller.may(Action::ApplicationUpdate, project, name) || caller.may(Action::VmCreate, project, "");
    if !may {
        return None;
    }
    // Another key would make all files look changed, so an application keeps its key through rotations.
    if let Some(used) = used_key(cx)
        && let Some(key) = api.find_key(&used).await
    {
        return Some(key.for_application(project, name));
    }
    let mut present = api.consensus.vault().wrapping_keys();
    // Keys that operators never delete come first.
    present.sort();
    for key in present {
        if let Some(key) = api.stored_key(&key).await {
            return Some(key.for_application(project, name));
        }
    }
    None
}

fn used_key(cx: &Context) -> Option<String> {
    let state = cx.api.consensus.replica().state();
    let record = state.rollout(&cx.project, &cx.name)?;
    let baseline = record.baseline.as_ref().map(|known| &known.application);
    let services = std::iter::once(&record.order.application).chain(baseline).flat_map(|it| &it.services);
    let mut names = services.flat_map(|it| {
        let of_copies = it.attachments.copies.iter().filter_map(|copy| key_name(copy.digest.as_deref()?));
        let secrets = it.attachments.secrets.iter();
        of_copies.chain(secrets.filter_map(|used| Some(compose_secret_parts(&used.name)?.1)))
    });
    names.find(|name| SecretKey::is_name(name)).map(str::to_owned)
}
