//! Compares the tables of allowed system calls with the calls that the suite of small guests made. Each call
//! must have a row, and each row must be used unless it says when it is. `tests/syscalls.sh` traces the suite
//! and runs this.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::cast_possible_truncation,
    missing_docs,
    reason = "tests"
)]

use std::collections::{BTreeMap, BTreeSet};

use blixard_vmm::sandbox::filters::{IO, Only, Row, SETUP, VCPU};

/// The phases. Their index is their number below.
const NAMES: [&str; 3] = ["SETUP", "IO", "VCPU"];

/// Parses a call: thread, number, arguments.
fn parse(line: &str) -> Option<(u32, i64, Vec<u64>)> {
    // For example: 1234 [  16] ioctl(0x7, 0xae80, 0) = 0. The line may be cut by `<unfinished ...>`. The line
    // with the rest of such a call has no opening parenthesis.
    let (thread, rest) = line.split_once(' ')?;
    let (number, rest) = rest.trim_start().strip_prefix('[')?.split_once(']')?;
    let (_, rest) = rest.split_once('(')?;
    // `???` means that the thread was killed before strace read its call. The number is then an old one.
    if line.contains(" resumed>") || line.contains("???(") {
        return None;
    }
    let end = rest.find([')', '<']).unwrap_or(rest.len());
    let value = |word: &str| {
        let word = word.trim();
        if word == "PR_SET_NAME" {
            return Some(15);
        }
        word.strip_prefix("0x").map_or_else(|| word.parse().ok(), |hex| u64::from_str_radix(hex, 16).ok())
    };
    let arguments = rest.get(..end)?.split(',').map(|word| value(word).unwrap_or(0)).collect();
    Some((thread.parse().ok()?, number.trim().parse().ok()?, arguments))
}

/// Returns the thread if the line says that its call has returned.
fn returned(line: &str) -> Option<u32> {
    let (_, result) = line.rsplit_once(") = ")?;
    if result.starts_with('?') { None } else { line.split_once(' ')?.0.parse().ok() }
}

fn allows(row: &Row, number: i64, arguments: &[u64]) -> bool {
    row.call == number
        && row.only.iter().all(|(argument, value, how)| {
            let given = arguments.get(usize::from(*argument)).copied().unwrap_or(0);
            match how {
                Only::Equal => given as u32 == *value as u32,
                Only::Without => given & value == 0,
            }
        })
}

#[test]
#[ignore = "needs traces of the suite: tests/syscalls.sh"]
fn the_seccomp_tables_match_the_system_calls_made_by_the_tests() {
    let folder = std::env::var("BLIXARD_STRACE").expect("set BLIXARD_STRACE to a folder with traces");
    let tables = [SETUP, IO, VCPU];
    let mut used = BTreeSet::new();
    let mut problems = BTreeSet::new();
    let mut traces = 0;
    for entry in std::fs::read_dir(folder).unwrap() {
        let text = std::fs::read_to_string(entry.unwrap().path()).unwrap();
        let mut phases: BTreeMap<u32, usize> = BTreeMap::new();
        let mut main = None;
        // The last call of each thread that has no row. It counts only if it returns. Otherwise a filter has
        // killed the process for it, which the suite itself reports, or strace printed nonsense about a
        // thread that was being killed.
        let mut without: BTreeMap<u32, String> = BTreeMap::new();
        for line in text.lines() {
            let call = parse(line);
            if let Some((thread, ..)) = &call {
                without.remove(thread);
            }
            let Some((thread, number, arguments)) = call else {
                problems.extend(returned(line).and_then(|thread| without.remove(&thread)));
                continue;
            };
            let main = *main.get_or_insert(thread);
            // Before its first filter the main thread may call anything. Other threads begin in the set-up
            // phase.
            let phase = phases.get(&thread).copied().or((thread != main).then_some(0));
            if let Some(phase) = phase {
                let matching = |table: usize| -> Vec<(usize, usize)> {
                    let rows = tables[table].iter().enumerate();
                    rows.filter(|(_, row)| allows(row, number, &arguments)).map(|(i, _)| (table, i)).collect()
                };
                let mine = matching(phase);
                // Until a thread has its own filter, the rows of all tables apply to it.
                if mine.is_empty()
                    && (phase != 0 || [1, 2].into_iter().all(|table| matching(table).is_empty()))
                {
                    let problem = format!("{}: call {number} has no row: {line}", NAMES[phase]);
                    match returned(line) {
                        Some(_) => drop(problems.insert(problem)),
                        None => drop(without.insert(thread, problem)),
                    }
                }
                used.extend(mine);
            }
            if number == libc::SYS_seccomp {
                let next = match (thread == main, phase) {
                    (true, None) => 0,
                    (true, Some(_)) => 1,
                    (false, _) => 2,
                };
                phases.insert(thread, next);
            }
        }
        traces += usize::from(phases.values().any(|phase| *phase >= 2));
    }
    assert!(traces > 0, "no trace of a running VM: this needs /dev/kvm and strace");
    for (table, rows) in tables.iter().enumerate() {
        for (index, row) in rows.iter().enumerate() {
            if row.unseen.is_none() && !used.contains(&(table, index)) {
                problems.insert(format!("{}: call {} {:x?} is not used", NAMES[table], row.call, row.only));
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.into_iter().collect::<Vec<_>>().join("\n"));
}
