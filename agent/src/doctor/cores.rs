//! Whether VMs share the threads of a core, and whether this processor leaks data between them.

use std::fs;
use std::io;
use std::path::Path;
use std::thread;

use blixard_agent_api::Finding;
use blixard_agent_api::request::FindingState::{Bad, Ok as Good, Warning};

use super::finding;
use crate::jail::cores::{self, Scheduler, Sharing};

const CHECK: &str = "core scheduling";
/// The trial shows only what a new VMM gets. One that runs already may have no cookie.
const APART: &str = "a VM that starts now shares no core with another";
/// The files in `vulnerabilities` about attacks that work between the threads of a core.
const BETWEEN_THREADS: [&str; 8] = [
    "gather_data_sampling",
    "l1tf",
    "mds",
    "mmio_stale_data",
    "retbleed",
    "spectre_v2",
    "tsa",
    "tsx_async_abort",
];
/// How such a file says that threads are not protected from each other (arch/x86/kernel/cpu/bugs.c). The last
/// one is for a vulnerable processor in a host that is a VM itself.
const OPEN: [&str; 4] = ["Vulnerable", "SMT vulnerable", "STIBP: disabled", "SMT Host state unknown"];

/// Makes the check. A cookie cannot be given back, so a thread of its own tries it.
pub fn cores() -> Finding {
    let thread = thread::Builder::new().spawn(|| cores::separate(Scheduler::current()));
    match thread.and_then(|thread| thread.join().map_err(|_| io::Error::other("the trial has crashed"))) {
        Ok(Ok(sharing)) => judge(sharing, Path::new("/sys/devices/system/cpu")),
        Ok(Err(errno)) => {
            let fix = "allow prctl(PR_SCHED_CORE) in the agent's seccomp filter or security policy";
            finding(CHECK, Bad, format!("refused, so no VM starts: {errno}"), Some(fix))
        }
        Err(error) => finding(CHECK, Warning, format!("cannot be checked: {error}"), None),
    }
}

fn judge(sharing: Sharing, processors: &Path) -> Finding {
    let read = |name: &str| fs::read_to_string(processors.join(name)).ok();
    if sharing == Sharing::OneThread || read("smt/active").is_some_and(|active| active.trim() == "0") {
        return finding(CHECK, Good, "not needed: each core runs one thread", None);
    }
    let states = BETWEEN_THREADS.map(|name| (name, read(&format!("vulnerabilities/{name}"))));
    let is_open = |state: &String| OPEN.iter().any(|words| state.contains(words));
    let open = states.iter().filter(|(_, state)| state.as_ref().is_some_and(is_open));
    let open = open.map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
    let (cause, remedy) = match sharing {
        Sharing::LoadedScheduler => {
            ("not used, because it can hang a host with sched_ext", "stop that scheduler")
        }
        _ => ("missing", "use a kernel with CONFIG_SCHED_CORE"),
    };
    let fix = format!("unless all VMs here trust each other, boot with nosmt or {remedy}");
    let warn = |what: &str| finding(CHECK, Warning, format!("{cause}: {what}"), Some(&fix));
    match (sharing, open.as_str()) {
        (Sharing::OwnTasks, "") => finding(CHECK, Good, APART, None),
        (Sharing::OwnTasks, open) => {
            let found = format!("{APART}; only nosmt also protects the host's kernel against {open}");
            finding(CHECK, Good, found, None)
        }
        _ if states.iter().all(|(_, state)| state.is_none()) => {
            warn("VMs may share cores, and it is unknown whether this processor leaks data there")
        }
        (_, "") => {
            let found = format!("{cause}: VMs share cores, but the kernel knows of no leak between threads");
            finding(CHECK, Good, found, None)
        }
        (_, open) => warn(&format!("VMs share cores, where this processor leaks their data ({open})")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(sharing: Sharing, smt: &str, files: &[(&str, &str)]) -> Finding {
        let root = tempfile::tempdir().unwrap();
        for folder in ["smt", "vulnerabilities"] {
            fs::create_dir(root.path().join(folder)).unwrap();
        }
        fs::write(root.path().join("smt/active"), smt).unwrap();
        for (name, text) in files {
            fs::write(root.path().join("vulnerabilities").join(name), text).unwrap();
        }
        judge(sharing, root.path())
    }

    #[test]
    fn a_processor_that_leaks_between_threads_is_a_warning_only_where_vms_share_cores() {
        for file in [
            ("mds", "Mitigation: Clear CPU buffers; SMT vulnerable\n"),
            ("l1tf", "Mitigation: PTE Inversion; VMX: conditional cache flushes, SMT vulnerable\n"),
            ("mmio_stale_data", "Mitigation: Clear CPU buffers; SMT Host state unknown\n"),
            ("gather_data_sampling", "Vulnerable: No microcode\n"),
            ("spectre_v2", "Mitigation: Retpolines; IBPB: conditional; STIBP: disabled; RSB filling\n"),
        ] {
            let files = [file, ("tsa", "Not affected\n")];
            let shared = host(Sharing::Unsupported, "1\n", &files);
            assert!(
                shared.state == Warning && shared.found.ends_with(&format!("({})", file.0)),
                "{shared:?}"
            );
            assert!(shared.fix.unwrap().contains("nosmt"));
            assert!(host(Sharing::LoadedScheduler, "1\n", &files).fix.unwrap().contains("that scheduler"));
            let apart = host(Sharing::OwnTasks, "1\n", &files);
            assert!(apart.state == Good && apart.found.ends_with(file.0), "{apart:?}");
            let single = host(Sharing::Unsupported, "0\n", &files);
            assert!(single.state == Good && single.found.starts_with("not needed"), "{single:?}");
        }
    }

    #[test]
    fn other_vulnerabilities_do_not_count_and_a_kernel_that_lists_none_is_not_trusted() {
        let files = [
            ("mds", "Not affected\n"),
            ("retbleed", "Mitigation: untrained return thunk; SMT enabled with STIBP protection\n"),
            ("spec_store_bypass", "Vulnerable\n"),
        ];
        assert_eq!(host(Sharing::Unsupported, "1\n", &files).state, Good);
        let silent = host(Sharing::Unsupported, "1\n", &[]);
        assert!(silent.state == Warning && silent.found.contains("unknown"), "{silent:?}");
    }
}
