//! Selects the lines of a log by their time, and writes the time in front of each.

use blixard_api::moment;

/// Which lines, and how. The time of a line is that of its first byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Wanted {
    /// Only lines from this moment on, in milliseconds of Unix time.
    pub since_ms: u64,
    /// Only lines before this moment.
    pub until_ms: u64,
    /// Begin each line with its time and a space. A line without a time begins with the space.
    pub timestamps: bool,
}

impl Default for Wanted {
    fn default() -> Self {
        Self { since_ms: 0, until_ms: u64::MAX, timestamps: false }
    }
}

/// A position in the lines of a log.
#[derive(Debug, Clone)]
pub struct Lines {
    wanted: Wanted,
    /// Within a line, whether it is shown.
    shown: Option<bool>,
}

impl Lines {
    /// Begins with a new line.
    pub fn new(wanted: Wanted) -> Self {
        Self { wanted, shown: None }
    }

    /// Adds to `out` what is wanted of these bytes, which have this time.
    pub fn add(&mut self, bytes: &[u8], time_ms: Option<u64>, out: &mut Vec<u8>) {
        if self.wanted == Wanted::default() {
            return out.extend_from_slice(bytes);
        }
        let Wanted { since_ms, until_ms, timestamps } = self.wanted;
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            let shown = self.shown.unwrap_or_else(|| {
                let shown = time_ms.is_none_or(|time| (since_ms..until_ms).contains(&time));
                if shown && timestamps {
                    out.extend_from_slice(time_ms.map(moment::show).unwrap_or_default().as_bytes());
                    out.push(b' ');
                }
                shown
            });
            if shown {
                out.extend_from_slice(piece);
            }
            self.shown = (!piece.ends_with(b"\n")).then_some(shown);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(wanted: Wanted, pieces: &[(&str, Option<u64>)]) -> String {
        let (mut lines, mut out) = (Lines::new(wanted), vec![]);
        pieces.iter().for_each(|(text, time)| lines.add(text.as_bytes(), *time, &mut out));
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn log_lines_are_selected_whole_by_the_time_of_their_beginning() {
        let pieces = [("a\nb", Some(1000)), ("c\nd\n", Some(2000)), ("e\n", Some(3000)), ("f\n", None)];
        let between = |since_ms, until_ms| Wanted { since_ms, until_ms, ..Wanted::default() };
        assert_eq!(lines(Wanted::default(), &pieces), "a\nbc\nd\ne\nf\n");
        assert_eq!(lines(between(2000, 3000), &pieces), "d\nf\n");
        assert_eq!(lines(between(0, 2000), &pieces), "a\nbc\nf\n");
    }

    #[test]
    fn each_line_begins_with_its_time_if_it_has_one() {
        let wanted = Wanted { timestamps: true, ..Wanted::default() };
        let pieces = [("a\nb", Some(0)), ("c", Some(5)), ("\n", Some(6)), ("d\n", None)];
        let zero = "1970-01-01T00:00:00.000Z";
        assert_eq!(lines(wanted, &pieces), format!("{zero} a\n{zero} bc\n d\n"));
    }
}
