//! The starts, panics and lost log lines that the other daemons of this host count in their files.

use std::path::{Path, PathBuf};

use blixard_daemon::runs::Runs;

use super::text::Text;

/// The values of the label `program`, which are also the names of the files.
const PROGRAMS: [&str; 6] = ["agent", "guard", "link", "names", "netd", "rbd"];

/// The folder with the files of the daemons.
#[derive(Debug)]
pub struct Daemons(PathBuf);

impl Daemons {
    /// The daemons of the host whose agent listens at this socket.
    pub fn beside(agent: &Path) -> Self {
        Self(agent.with_file_name("runs"))
    }

    /// Writes the counts of each daemon that has a valid file.
    pub fn write(&self, text: &mut Text) {
        let read = |program: &'static str| Some((program, Runs::read(&self.0.join(program))?));
        let found: Vec<_> = PROGRAMS.into_iter().filter_map(read).collect();
        let help = "Starts of the other services since the host booted";
        let starts = found.iter().map(|(program, runs)| (*program, runs.starts));
        text.by_label("blixard_service_starts_total", help, "program", starts);
        let help = "Panics of the other services since the host booted";
        let panics = found.iter().map(|(program, runs)| (*program, runs.panics));
        text.by_label("blixard_service_panics_total", help, "program", panics);
        let help = "Lines that the logs of the other services have lost since the host booted";
        let dropped = found.iter().map(|(program, runs)| (*program, runs.dropped_lines));
        text.by_label("blixard_service_log_dropped_lines_total", help, "program", dropped);
    }
}
