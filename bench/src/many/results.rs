//! The times of each case at each size, and how much they grow.

use std::path::Path;

use serde::Serialize;
use serde_json::json;

use crate::table::{TableError, machine, say, write_json};

/// How the time of a case may depend on the number of things.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Handles {
    /// It handles all of them, so its time may grow with their number.
    All,
    /// It handles one of them, so its time should stay the same.
    One,
}

#[derive(Serialize)]
struct Row {
    name: String,
    handles: Handles,
    /// The number of things, and the milliseconds.
    times: Vec<(u32, f64)>,
}

impl Row {
    /// The time at the largest size, divided by the shortest time that a smaller size predicts for it.
    fn growth(&self) -> f64 {
        let Some(((most, last), smaller)) = self.times.split_last() else { return f64::NAN };
        let predicted = |(count, ms): &(u32, f64)| match self.handles {
            Handles::All => ms * f64::from(*most) / f64::from(*count),
            Handles::One => *ms,
        };
        last / smaller.iter().map(predicted).fold(f64::NAN, f64::min)
    }
}

/// All cases.
#[derive(Default)]
pub struct Results(Vec<Row>);

impl Results {
    pub fn add(&mut self, name: &str, handles: Handles, count: u32, ms: f64) {
        match self.0.iter_mut().find(|row| row.name == name) {
            // The product's limit for this kind lies below two sizes.
            Some(row) if row.times.iter().any(|(known, _)| *known == count) => {}
            Some(row) => row.times.push((count, ms)),
            None => self.0.push(Row { name: name.to_owned(), handles, times: vec![(count, ms)] }),
        }
    }

    /// Prints the cases, the worst first.
    pub fn show_and_write(mut self, out: &Path) -> Result<(), TableError> {
        if self.0.is_empty() {
            return Ok(());
        }
        self.0.sort_by(|one, other| other.growth().total_cmp(&one.growth()));
        say(&format!("many: milliseconds (number of things)\n{}\ngrowth  handles  case", machine()));
        for row in &self.0 {
            let times = row.times.iter().map(|(count, ms)| format!("{:>18}", format!("{ms:.1} ({count})")));
            let handles = if row.handles == Handles::All { "all" } else { "one" };
            say(&format!("{:6.2}  {handles:7}  {:38}{}", row.growth(), row.name, times.collect::<String>()));
        }
        write_json(out, "many", &json!({ "title": "many", "machine": machine(), "rows": self.0 }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_is_one_if_the_time_follows_what_is_handled() {
        let growth = |handles, times: [f64; 3]| {
            Row { name: String::new(), handles, times: [1, 10, 100].into_iter().zip(times).collect() }
                .growth()
        };
        assert_eq!([[2.0, 20.0, 200.0], [2.0, 4.0, 400.0]].map(|it| growth(Handles::All, it)), [1.0, 10.0]);
        assert_eq!([[2.0, 2.0, 2.0], [2.0, 4.0, 8.0]].map(|it| growth(Handles::One, it)), [1.0, 4.0]);
    }
}
