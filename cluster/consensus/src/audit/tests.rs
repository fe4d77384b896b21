//! Tests of the files of the audit log.

use std::io::Write;

use tempfile::TempDir;

use super::*;

/// A chain with a line for each of these times.
fn chain(times: impl IntoIterator<Item = u64>, detail_bytes: usize) -> (Vec<Line>, Head) {
    let (mut head, activity) = (Head::default(), format!(r#"{{"by":"{}"}}"#, "a".repeat(detail_bytes)));
    let lines = times.into_iter().map(|at_ms| {
        let text = head.append(1, at_ms, "done", &activity);
        Line { seq: head.seq, at_ms, text }
    });
    (lines.collect(), head)
}

fn open(folder: &TempDir, head: u64) -> AuditLog {
    AuditLog::open(Some(folder.path().join(FOLDER)), head).unwrap()
}

fn all(log: &AuditLog) -> Vec<String> {
    let (mut all, mut after) = (Vec::new(), 0);
    while let Some((lines, last)) = log.read(after, 0).unwrap() {
        all.extend(lines);
        after = last;
    }
    all
}

fn texts(lines: &[Line]) -> Vec<String> {
    lines.iter().map(|line| line.text.clone()).collect()
}

#[test]
fn lines_that_are_produced_again_after_a_crash_are_there_once() {
    let (folder, (lines, _)) = (TempDir::new().unwrap(), chain([1; 9], 1));
    let log = open(&folder, 0);
    log.add(lines[..6].to_vec());
    log.flush();
    let path = folder.path().join("audit/00000000000000000001.jsonl");
    std::fs::File::options().append(true).open(path).unwrap().write_all(b"{\"seq\":7,\"re").unwrap();
    let log = open(&folder, 4);
    log.add(lines[4..].to_vec());
    assert_eq!(all(&log), texts(&lines));
    assert_eq!(all(&open(&folder, 9)), texts(&lines));
}

#[test]
fn gaps_are_filled_only_with_lines_of_the_same_chain() {
    let (folder, (lines, head)) = (TempDir::new().unwrap(), chain([1; 9], 1));
    let (log, retention) = (open(&folder, 0), Retention::default());
    log.add([&lines[..2], &lines[5..7]].concat());
    let gaps = log.gaps(&head, retention).unwrap();
    assert_eq!(gaps.iter().map(|gap| (gap.first, gap.last.seq)).collect::<Vec<_>>(), [(8, 9), (3, 5)]);
    for gap in gaps {
        let end = usize::try_from(gap.last.seq).unwrap();
        assert!(!log.fill(&gap, texts(&chain([2; 9], 1).0[..end]), retention, 1).unwrap());
        assert!(log.fill(&gap, texts(&lines[..end]), retention, 1).unwrap());
    }
    assert_eq!((all(&log), log.gaps(&head, retention).unwrap()), (texts(&lines), vec![]));
}

#[test]
fn old_lines_are_removed_and_not_fetched_again() {
    let (folder, (lines, head)) = (TempDir::new().unwrap(), chain([0, DAY_MS, 400 * DAY_MS], 1));
    let (log, retention) = (open(&folder, 0), Retention::default());
    for line in &lines {
        log.add(vec![line.clone()]);
        log.flush();
    }
    log.trim(retention, 365 * DAY_MS + 1).unwrap();
    assert_eq!(all(&log), texts(&lines[1..]));
    let gap = &log.gaps(&head, retention).unwrap()[0];
    assert!(!log.fill(gap, texts(&lines[..1]), retention, 365 * DAY_MS + 1).unwrap());
}

#[test]
fn the_files_stay_within_their_size() {
    let (folder, (lines, head)) = (TempDir::new().unwrap(), chain([1; 3000], 4000));
    let retention = Retention { audit_mib: 9, ..Retention::default() };
    let log = open(&folder, 0);
    log.add(lines.clone());
    log.flush();
    log.trim(retention, 1).unwrap();
    let kept = all(&log);
    assert!((5 << 20..=9 << 20).contains(&kept.iter().map(String::len).sum::<usize>()));
    assert!(texts(&lines).ends_with(&kept));
    assert_eq!(log.gaps(&head, retention).unwrap(), []);
}

#[test]
fn lines_wait_while_they_cannot_be_written() {
    let (folder, (lines, _)) = (TempDir::new().unwrap(), chain([1; 4], 1));
    let log = open(&folder, 0);
    std::fs::write(folder.path().join(FOLDER), "in the way").unwrap();
    for part in lines.chunks(2) {
        log.add(part.to_vec());
        log.flush();
    }
    assert!(log.read(0, 0).is_err());
    std::fs::remove_file(folder.path().join(FOLDER)).unwrap();
    assert_eq!(all(&log), texts(&lines));
}
