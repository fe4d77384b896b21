//! The specification of the VM that the options of `run` ask for.

use blixard_api::placement::Restart;
use blixard_api::upgrade::spelling;
use blixard_api::vm::{Stdio, VmSpec};
use blixard_manifest::local::env_file;

use super::run::RunOptions;
use crate::error::CliError;

/// Translates the options. It reads only the files that they name.
pub fn spec(options: &RunOptions) -> Result<VmSpec, CliError> {
    let restart = usual_restart(options.detach && !options.rm);
    let mut spec = VmSpec {
        restart,
        stdio: stdio(options),
        labels: options.label.iter().cloned().collect(),
        auto_remove: (options.rm && options.detach).then(Default::default),
        unstated: options.settings.unstated(),
        ..VmSpec::of_image(&options.image)
    };
    set_variables(options, &mut spec)?;
    spelling::make_typed(&mut spec);
    options.settings.change(&options.command, &mut spec)?;
    let given = options.cloud_init.data()?;
    spec.cloud_init.user_data = given.user_data.or(spec.cloud_init.user_data);
    spec.cloud_init.ssh_keys = given.ssh_keys.or(spec.cloud_init.ssh_keys);
    Ok(spec)
}

/// A detached VM starts again after a boot of its host. One in the foreground does not, because its client
/// has ended by then.
fn usual_restart(detached: bool) -> Restart {
    if detached { Restart::after_boot() } else { Restart::default() }
}

fn stdio(options: &RunOptions) -> Stdio {
    // The workload of a job runs without a connected client.
    let detached = options.detach || options.job.settings().is_some();
    match (detached, options.tty, options.interactive) {
        // The workload has the console as its terminal. `attach` connects to it.
        (_, true, _) | (true, _, true) => Stdio::Console,
        (true, ..) => Stdio::Recorded,
        (_, _, true) => Stdio::Connected,
        _ => Stdio::Followed,
    }
}

/// Applies `-e` and `--env-file`. The last option with a name counts.
fn set_variables(options: &RunOptions, spec: &mut VmSpec) -> Result<(), CliError> {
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
