//! What a file asks for that is left out or done in another way. Each kind is reported once.

use std::collections::BTreeMap;

/// The notes about a file.
#[derive(Debug, Default)]
pub struct Notes {
    /// For each kind: the first line, and how often it occurs.
    left_out: BTreeMap<(String, String), (usize, usize)>,
    /// For each unknown name: where it was first, and how often it occurs.
    unknown: BTreeMap<String, (usize, String, usize)>,
}

impl Notes {
    /// Notes what happens with `subject`, such as `services.web.build`.
    pub fn add(&mut self, line: usize, subject: &str, what: &str) {
        let kind = (what.to_owned(), subject.rsplit('.').next().unwrap_or(subject).to_owned());
        self.left_out.entry(kind).or_insert((line, 0)).1 += 1;
    }

    /// Notes a name that the compose specification does not have, or that is not known yet.
    pub fn unknown(&mut self, line: usize, place: &str, name: &str) {
        let entry =
            self.unknown.entry(name.to_owned()).or_insert_with(|| (line, format!("{place}.{name}"), 0));
        entry.2 += 1;
    }

    /// One line for each kind, in the order of the file.
    pub fn lines(&self) -> Vec<String> {
        let times = |count: usize| if count > 1 { format!(" ({count} times)") } else { String::new() };
        let left_out = self.left_out.iter().map(|((what, subject), (line, count))| {
            (*line, format!("line {line}: {subject}{} {what}", times(*count)))
        });
        let unknown = self.unknown.values().map(|(line, place, count)| {
            (*line, format!("line {line}: {place}{} is not known and left out", times(*count)))
        });
        let mut all: Vec<(usize, String)> = left_out.chain(unknown).collect();
        all.sort();
        all.into_iter().map(|(_, text)| text).collect()
    }
}
