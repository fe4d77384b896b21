//! Why traces or metrics cannot be exported.

use std::path::PathBuf;

use blixard_http_client::trust::TrustError;
use opentelemetry_otlp::ExporterBuildError;

/// Why traces or metrics cannot be exported.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// A file of `ca-files` cannot be used.
    #[error("cannot read certificate authorities from {} ({table}.ca-files): {reason}", file.display())]
    Authorities {
        /// The table of the settings.
        table: &'static str,
        /// The file.
        file: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// See [`TrustError`].
    #[error("cannot set up TLS for the collector of {0}")]
    Tls(&'static str, #[source] TrustError),
    /// See [`ExporterBuildError`].
    #[error("cannot set up the exporter of traces")]
    Exporter(#[from] ExporterBuildError),
}
