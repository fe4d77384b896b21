//! Interprets the errors of `rbd` and `ceph`. Both exit with the number of the error. Pure.

use blixard_rbd_api::{Pool, Problem, ProblemKind};
use nix::errno::Errno;

/// Most characters of a program's output in a message.
const QUOTED_MAX: usize = 300;
/// How `rbd` and our message say that no monitor speaks the protocol that the kernel was to use.
pub const MS_MODE: &str = "ms_mode mismatch";

/// The problem that a program has reported. `what` is the operation, such as `enlarge the image`.
pub fn interpret(pool: &Pool, what: &str, code: Option<i32>, output: &str) -> Problem {
    let Pool { cluster, user, name } = pool;
    let has = |text: &str| output.contains(text);
    let errno = code.map_or(Errno::UnknownErrno, Errno::from_raw);
    let (kind, cause) = if has("cannot identify monitors") || has("conf_read_file") {
        (ProblemKind::Unusable, format!("/etc/ceph/{cluster}.conf is missing or names no monitor"))
    } else if has("authenticate timed out") || has("RADOS timed out") || output.trim() == "timed out" {
        (
            ProblemKind::Failed,
            "Ceph's monitors do not answer; they have no quorum or cannot be reached".into(),
        )
    } else if has(MS_MODE) {
        (ProblemKind::Failed, format!("no monitor speaks the kernel's protocol ({MS_MODE})"))
    } else if has("no keyring found") {
        (ProblemKind::Unusable, format!("/etc/ceph/{cluster}.client.{user}.keyring is missing"))
    } else if has("handle_auth_bad_method") {
        (ProblemKind::Unusable, format!("Ceph refuses the key of client.{user}"))
    } else if has("error opening pool") && errno == Errno::ENOENT {
        (ProblemKind::Unusable, format!("Ceph has no pool {name}"))
    } else if errno == Errno::EACCES || (errno == Errno::EPERM && has("not permitted")) {
        let caps = format!("mon 'profile rbd' osd 'profile rbd pool={name}'");
        (ProblemKind::Unusable, format!("client.{user} lacks a right; it needs the capabilities {caps}"))
    } else if errno == Errno::ETIMEDOUT {
        (ProblemKind::Failed, no_answer(pool))
    } else if matches!(errno, Errno::ENOSPC | Errno::EDQUOT) {
        (ProblemKind::Failed, format!("the Ceph pool {name} is full"))
    } else if errno == Errno::ENOENT && (has("error opening image") || has("delete error")) {
        (ProblemKind::Missing, format!("it is not in the Ceph pool {name}"))
    } else {
        (ProblemKind::Failed, quoted(output))
    };
    Problem::new(kind, format!("cannot {what}: {cause}"))
}

/// Why a command has not ended in time.
pub fn no_answer(pool: &Pool) -> String {
    format!("the Ceph pool {} does not answer; it may be full, or too many OSDs are down", pool.name)
}

/// The last line that is not from Ceph's log. Those begin with a date, which would change the message each
/// time.
fn quoted(output: &str) -> String {
    let mut lines = output.lines().rev().map(str::trim).filter(|line| !line.is_empty());
    let line = lines.find(|line| !line.starts_with(|first: char| first.is_ascii_digit()));
    line.unwrap_or("the program has failed").chars().filter(|it| !it.is_control()).take(QUOTED_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_image_that_ceph_does_not_find_is_missing() {
        let pool = Pool { cluster: "ceph".into(), user: "me".into(), name: "p".into() };
        let kind = |code, output| interpret(&pool, "open it", Some(code), output).kind;
        assert_eq!(
            kind(2, "rbd: error opening image a: (2) No such file or directory"),
            ProblemKind::Missing
        );
        assert_eq!(
            kind(2, "rbd: error opening pool 'p': (2) No such file or directory"),
            ProblemKind::Unusable
        );
        let no_settings = "rbd: listing images failed: (2) No such file or directory\n\
            2027-01-02T06:50:13 -1 monclient: get_monmap_and_config cannot identify monitors to contact";
        assert_eq!(kind(2, no_settings), ProblemKind::Unusable);
        assert_eq!(kind(1, "rbd: error opening image a: (1) Operation not permitted"), ProblemKind::Unusable);
        assert_eq!(kind(110, "rbd: error opening image a: (110) Connection timed out"), ProblemKind::Failed);
        assert_eq!(kind(2, "rbd: couldn't connect to the cluster!"), ProblemKind::Failed);
    }
}
