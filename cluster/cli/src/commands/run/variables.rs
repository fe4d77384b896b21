//! The variables that `-e` and `--env-file` give a new VM, or remove from its image.

use blixard_api::vm::VmSpec;
use blixard_manifest::local::env_file;

use super::options::RunOptions;
use crate::error::CliError;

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
