//! Interprets the errors of `rbd` and `ceph`. Both exit with the number of the error. Pure.

use blixard_rbd_api::{Pool, Problem, ProblemKind};
use nix::errno::Errno;

/// Most characters of a program's output in a message.
const QUOTED_MAX: usize = 300;
/// How `rbd` and our message say that no monitor speaks the protocol that the kernel was to use.
pub const MS_MODE: &str = "ms_mode mismatch";
/// The remedy for a host that is too old for the keys of Ceph 19.2.6 and 20.2.4.
const OLD_KEY: &str = "or use a key of the type aes, whose cipher is weak (CVE-2025-30156): run `ceph mon set \
    auth_allowed_ciphers aes,aes256k`, and create the key with `--key-type=aes`";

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
    } else if has("failed to add secret") && (has("(524)") || errno == Errno::EINVAL) {
        // Some kernels refuse the type with their own ENOTSUPP, and others the length.
        let cause = format!("the kernel does not know the type of the key of client.{user}");
        (ProblemKind::Unusable, format!("{cause}; for aes256k, install Linux 7.0 or later, {OLD_KEY}"))
    } else if has("type=key val=") {
        let cause = format!("the key of client.{user} is damaged, or too new for this host's ceph-common");
        (ProblemKind::Unusable, format!("{cause}; for aes256k, install 19.2.6, 20.2.4 or later, {OLD_KEY}"))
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
    } else if has("rbd: map failed") {
        (ProblemKind::Failed, format!("{}; `dmesg` may have the cause", quoted(output)))
    } else {
        (ProblemKind::Failed, quoted(output))
    };
    Problem::new(kind, format!("cannot {what}: {cause}"))
}

/// Why a command has not ended in time.
pub fn no_answer(pool: &Pool) -> String {
    format!("the Ceph pool {} does not answer; it may be full, or too many OSDs are down", pool.name)
}

/// The output of a program without the keys, which Ceph quotes if it cannot read them.
pub fn without_keys(output: &str) -> String {
    let lines =
        output.lines().map(|line| line.find(" val=").and_then(|at| line.get(..at + 5)).unwrap_or(line));
    lines.collect::<Vec<_>>().join("\n")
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

    #[test]
    fn a_key_that_is_too_new_is_reported_with_both_remedies_and_never_quoted() {
        let pool = Pool { cluster: "ceph".into(), user: "u".repeat(64), name: "p".into() };
        let refused = "rbd: failed to add secret 'client.u' to kernel\nrbd: map failed:";
        let unread = "auth: error parsing file k: error setting modifier for [client.u] type=key val=AgSECRET: Malformed";
        for (code, output, remedy) in [
            (12, format!("{refused} (524) Unknown error 524"), "Linux 7.0"),
            (22, format!("{refused} (22) Invalid argument"), "Linux 7.0"),
            (5, without_keys(unread), "19.2.6"),
        ] {
            let Problem { kind, message } = interpret(&pool, "map the image", Some(code), &output);
            assert!(kind == ProblemKind::Unusable && message.contains(remedy), "{message}");
            // The cluster keeps so much of a problem.
            assert!(message.ends_with("`--key-type=aes`") && message.len() <= 512, "{message}");
            assert!(!output.contains("SECRET"));
        }
    }
}
