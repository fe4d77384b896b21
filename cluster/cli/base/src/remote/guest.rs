//! Operations on the files and ports of a guest, and their errors.

use blixard_files::{Error, FailureKind, Guest};
use blixard_util::errors::chain;

use super::context::Context;
use super::exec;
use crate::error::{CliError, code};

/// Lists the other processes. Few images have `ps`.
pub const PROCESSES: &str = r#"row() { printf '%-8s%-8s%-8s%s\n' "$@"; }
row UID PID PPID CMD
cd /proc
for pid in [0-9]*; do
    [ "$pid" != $$ ] && line=$(tr '\000-\037' ' ' <"$pid/cmdline") && [ -n "$line" ] || continue
    while read -r key value rest; do
        case $key in PPid:) parent=$value ;; Uid:) row "$value" "$pid" "$parent" "${line% }"; break ;; esac
    done <"$pid/status" || :
done 2>/dev/null"#;

/// Opens the stream for one operation, as `user` or else as the user of the workload.
pub async fn open(context: &Context, vm: &str, user: Option<&str>) -> Result<Guest, CliError> {
    Ok(Guest::new(exec::open(context, context.vm(vm)).await?, user.unwrap_or_default()))
}

/// The error with its exit code and the next step.
pub fn explain(vm: &str, error: &Error) -> CliError {
    let look = || format!("blixard file ls {vm}:FOLDER");
    let (code, suggestion) = match (error, error.kind()) {
        (Error::OlderInit, _) => (code::ERROR, format!("blixard restart {vm}")),
        (Error::NoUser(_) | Error::NotStarted(_), _) => {
            (code::ERROR, "--user root, and an absolute path".into())
        }
        (_, Some(FailureKind::NotFound)) => (code::NOT_FOUND, look()),
        (_, Some(FailureKind::Exists)) => (code::CONFLICT, look()),
        (_, Some(FailureKind::IsFolder | FailureKind::NotFolder | FailureKind::Invalid)) => {
            (code::ERROR, look())
        }
        (_, Some(FailureKind::Denied)) => (code::DENIED, "--user root, unless the mount is read-only".into()),
        (_, Some(FailureKind::DiskFull)) => (code::ERROR, format!("blixard update --disk SIZE {vm}")),
        (_, Some(FailureKind::Limit)) => (code::ERROR, "a folder with fewer files".into()),
        _ => (code::ERROR, format!("blixard logs {vm}; blixard inspect {vm}")),
    };
    CliError::Vm { message: format!("in VM {vm:?}: {}", chain(error)), suggestion, code }
}
