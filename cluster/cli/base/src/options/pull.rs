//! The option `--pull`.

use clap::ValueEnum;

/// When `run` pulls its image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum PullWhen {
    /// Each time: the registry may have a newer version
    Always,
    /// If the cluster does not have it
    Missing,
    /// Never
    Never,
}
