//! Writes a download from the node to a file or to standard output.

use std::fs;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{self, Poll};

use blixard_api::client::ByteStream;
use blixard_images::sparse::SparseWriter;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::error::CliError;
use crate::options::global::Target;
use crate::output::progress::Progress;
use crate::units::show_bytes;

/// The file that is to be written, or `None` for standard output. `instead` is what to type on a terminal.
pub fn target(target: Option<Target>, instead: impl FnOnce() -> String) -> Result<Option<PathBuf>, CliError> {
    match target {
        Some(Target::File(path)) if path != Path::new("-") => Ok(Some(path)),
        _ if std::io::stdout().is_terminal() => Err(CliError::Usage {
            message: "this cannot be shown on a terminal".into(),
            suggestion: instead(),
        }),
        _ => Ok(None),
    }
}

/// Writes a stream to this file or to standard output, and says what was `done`.
pub async fn write(
    stream: ByteStream,
    path: Option<&Path>,
    done: &str,
    progress: Progress,
) -> Result<u8, CliError> {
    let bytes = match path {
        Some(path) => write_file(stream, path, &progress).await?,
        None => {
            let bytes = copy(stream, &mut tokio::io::stdout(), "standard output", &progress).await?;
            sync(io::stdout()).map_err(|error| CliError::local("cannot write standard output", error))?;
            bytes
        }
    };
    progress.finish(&format!("{done} ({})", show_bytes(bytes)));
    Ok(0)
}

/// Waits until a file or folder is on disk. Pipes, most devices and some file systems cannot do that.
fn sync(file: impl AsFd) -> io::Result<()> {
    match fs::File::from(file.as_fd().try_clone_to_owned()?).sync_all() {
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => {
            Ok(())
        }
        other => other,
    }
}

/// A file in which zeros take no room.
struct Sparse(SparseWriter);

impl AsyncWrite for Sparse {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut task::Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(self.0.write(bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, _: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.0.flush())
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(context)
    }
}

/// Writes the archive beside `path`, and gives it this name when it is on disk. Devices and pipes are
/// written directly.
async fn write_file(archive: ByteStream, path: &Path, progress: &Progress) -> Result<u64, CliError> {
    let shown = path.display().to_string();
    let cannot = |e| CliError::local(format!("cannot write {shown}"), e);
    // A link stays, and the file that it points to is replaced.
    let path = fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    if fs::metadata(&path).is_ok_and(|found| !found.is_file()) {
        let mut file = tokio::fs::File::options().write(true).open(&path).await.map_err(cannot)?;
        let bytes = copy(archive, &mut file, &shown, progress).await?;
        return sync(file).map(|()| bytes).map_err(cannot);
    }
    let (name, folder) = (path.file_name().unwrap_or_default(), path.with_file_name("."));
    let mut part = tempfile::Builder::new();
    part.prefix(name).suffix(".part").permissions(fs::Permissions::from_mode(0o666));
    let (file, part) = part.tempfile_in(&folder).map_err(cannot)?.into_parts();
    let mut file = Sparse(SparseWriter::new(file));
    let bytes = tokio::select! {
        copied = copy(archive, &mut file, &shown, progress) => copied?,
        _ = tokio::signal::ctrl_c() => return Err(cannot(std::io::ErrorKind::Interrupted.into())),
    };
    file.0.finish().and_then(sync).map_err(cannot)?;
    part.persist(&path).map_err(|failed| cannot(failed.error))?;
    // A user may be allowed to write into a folder, and not to open it.
    if let Ok(folder) = fs::File::open(folder) {
        sync(folder).map_err(cannot)?;
    }
    Ok(bytes)
}

async fn copy(
    mut archive: ByteStream,
    out: &mut (impl AsyncWrite + Unpin),
    shown: &str,
    progress: &Progress,
) -> Result<u64, CliError> {
    let cannot = |e| CliError::local(format!("cannot write {shown}"), e);
    let counter = progress.counter(archive.length());
    let mut bytes = 0;
    while let Some(part) = archive.next().await? {
        out.write_all(&part).await.map_err(cannot)?;
        bytes += u64::try_from(part.len()).unwrap_or(u64::MAX);
        counter.set(bytes);
    }
    out.flush().await.map_err(cannot)?;
    Ok(bytes)
}
