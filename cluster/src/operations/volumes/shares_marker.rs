//! Writes the marker of an application's shared folders. A client sends the folders that it has seen, and
//! another client may have added some since. So the node keeps those, and only a deletion forgets a folder.

use std::collections::BTreeMap;

use blixard_api::application::SHARES_LABEL;
use serde_json::Value;

use super::refusals::volume_failure;
use crate::operations::{Api, Failure, conditions};
use crate::state::{
    Answer, Command, Expected, Key, NewVolume, Refusal, Resource, State, VolumeCommand, VolumeRefusal,
};

/// Each lost attempt means that another client has succeeded.
const ATTEMPTS: usize = 32;

fn folders(labels: &BTreeMap<String, String>) -> Option<BTreeMap<String, Value>> {
    serde_json::from_str(labels.get(SHARES_LABEL)?).ok()
}

pub(super) fn is_marker(new: &NewVolume) -> bool {
    new.copy_of.is_none() && folders(&new.labels).is_some()
}

pub(super) async fn write(api: &Api, key: Option<Key>, new: &NewVolume) -> Result<(u64, Answer), Failure> {
    for _ in 0..ATTEMPTS {
        api.catch_up().await?;
        let (command, is_first) = command(&api.consensus.replica().state(), new.clone())?;
        match api.propose_raw(key.clone(), command).await? {
            (_, Err(Refusal::Version { .. })) => {}
            (_, Err(Refusal::Volume(VolumeRefusal::NameTaken(_)))) if is_first => {}
            (revision, outcome) => return Ok((revision, outcome.map_err(volume_failure)?)),
        }
    }
    Err(Failure::conflict(format!("other clients keep changing the volume {:?}", new.name)).retryable())
}

/// The command that is refused if the marker has changed, and whether there is no volume with its name.
fn command(state: &State, mut new: NewVolume) -> Result<(Command, bool), Failure> {
    let old = state.volume_named(&new.project, &new.name);
    let known = old.filter(|old| old.node.is_none()).and_then(|old| folders(&old.labels));
    new.replace = old.is_some() && (new.replace || known.is_some());
    if let Some(mut all) = known {
        all.extend(folders(&new.labels).unwrap_or_default());
        new.labels.insert(SHARES_LABEL.to_owned(), serde_json::to_string(&all).unwrap_or_default());
        if let Some((code, text)) = blixard_api::labels::problems(&new.labels).pop() {
            return Err(Failure::field("labels", code, text));
        }
    }
    let create = Command::Volume(VolumeCommand::Create(Box::new(new)));
    Ok(match old {
        // The replacement has another id.
        Some(old) => (conditions::only_if(Some(Expected::Exists), Resource::Volume(old.id), create), false),
        None => (create, true),
    })
}
