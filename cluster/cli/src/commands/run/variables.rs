//! The variables that `-e` and `--env-file` give a new VM, or remove from its image.

use blixard_api::vm::VmSpec;

use super::options::RunOptions;
use crate::error::CliError;
use crate::local::env_file;
use crate::remote::context::Context;
use crate::remote::support::{Lack, lacks_level};

/// The last option with a name counts.
pub fn set(options: &RunOptions, spec: &mut VmSpec) -> Result<(), CliError> {
    spec.env.extend(env_file::read_all(&options.env_file)?);
    for (name, value) in options.env.iter().cloned() {
        if let Some(value) = value {
            spec.env.insert(name, value);
        } else {
            spec.env.remove(&name);
            spec.process.unset_env.insert(name);
        }
    }
    Ok(())
}

/// An older cluster removes no variables. It still runs the VM, as it did for released versions.
pub async fn fit_level(context: &Context, spec: &mut VmSpec) -> Result<(), CliError> {
    if !spec.process.unset_env.is_empty() && lacks_level(context).await? {
        let lack = Lack::Level;
        let names = Vec::from_iter(std::mem::take(&mut spec.process.unset_env)).join(", ");
        context.note(&format!("{}, so the image may still set {names} ({})", lack.cause(), lack.step()));
    }
    Ok(())
}
