//! Sources of uploads: a file, standard input, or a folder that is packed into a tar while it is sent.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll};

use blixard_api::client::Upload;
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader, ReadBuf};
use tokio::sync::mpsc;

use crate::error::CliError;

/// Size of the pieces that the producing thread passes to the connection.
const PIECE: usize = 128 << 10;
/// Pieces that may be queued between the two.
const PIECES: usize = 8;

/// An upload of standard input, a tar file, or a folder with an OCI layout.
pub async fn open(source: &Path) -> Result<Upload, CliError> {
    if source == Path::new("-") {
        return begun(tokio::io::stdin()).await.map_err(|e| CliError::local("cannot read standard input", e));
    }
    let shown = source.display();
    let cannot = |e| CliError::local(format!("cannot read {shown}"), e);
    let meta = fs::metadata(source).map_err(cannot)?;
    if meta.is_dir() {
        // OCI image-layout specification: every layout has this file.
        if !source.join("oci-layout").is_file() {
            return Err(CliError::Usage {
                message: format!("{shown} is a folder without an OCI layout (no file oci-layout in it)"),
                suggestion: format!(
                    "import a root file system as a tar: tar -C {shown} --numeric-owner -c . | blixard image import - --name NAME"
                ),
            });
        }
        let folder = source.to_owned();
        return Ok(produced(move |out| tar_of(&folder, out)));
    }
    let file = tokio::fs::File::from_std(File::open(source).map_err(cannot)?);
    if meta.is_file() {
        return Ok(Upload::new(file).with_length(meta.len()));
    }
    begun(file).await.map_err(cannot)
}

/// Returns an upload of a pipe once its first bytes are there. `docker save` prepares a large image for
/// minutes, and the node ends an upload that pauses for 30 s.
pub async fn begun(pipe: impl AsyncRead + Unpin + Send + 'static) -> io::Result<Upload> {
    let mut pipe = BufReader::new(pipe);
    pipe.fill_buf().await?;
    Ok(Upload::new(pipe))
}

/// An upload of what `work` writes in its own thread. If `work` fails, the upload fails with the same error.
pub fn produced(work: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static) -> Upload {
    Upload::new(piped(work))
}

/// A reader of what `work` writes in its own thread. If `work` fails, reading fails with the same error.
pub fn piped(work: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static) -> impl AsyncRead + Unpin {
    let (send, receive) = mpsc::channel(PIECES);
    tokio::task::spawn_blocking(move || {
        let mut writer = io::BufWriter::with_capacity(PIECE, Pieces(send));
        let result = work(&mut writer).and_then(|()| writer.flush());
        if let Err(error) = result {
            // This fails if the upload was aborted, and then the error does not matter.
            let _ = writer.get_ref().0.blocking_send(Err(error));
        }
    });
    Received { receive, rest: vec![], at: 0 }
}

fn tar_of(folder: &Path, out: &mut dyn Write) -> io::Result<()> {
    let mut builder = tar::Builder::new(out);
    builder.follow_symlinks(false);
    builder.append_dir_all(".", folder)?;
    builder.into_inner()?.flush()
}

/// The writing end of the queue.
struct Pieces(mpsc::Sender<io::Result<Vec<u8>>>);

impl Write for Pieces {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.0.blocking_send(Ok(bytes.to_vec())) {
            Ok(()) => Ok(bytes.len()),
            Err(_) => Err(io::ErrorKind::BrokenPipe.into()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The reading end of the queue.
struct Received {
    receive: mpsc::Receiver<io::Result<Vec<u8>>>,
    rest: Vec<u8>,
    at: usize,
}

impl AsyncRead for Received {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.at >= this.rest.len() {
            match this.receive.poll_recv(context) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(None) => return Poll::Ready(Ok(())),
                Poll::Ready(Some(piece)) => (this.rest, this.at) = (piece?, 0),
            }
        }
        let left = this.rest.get(this.at..).unwrap_or_default();
        let length = left.len().min(buffer.remaining());
        buffer.put_slice(left.get(..length).unwrap_or_default());
        this.at += length;
        Poll::Ready(Ok(()))
    }
}

/// Checks the name of an image or kernel, before anything is uploaded.
pub fn check_name(name: &str) -> Result<(), CliError> {
    blixard_api::check_name(name, true).map_err(|possible| CliError::Value {
        message: format!("{name:?} is not a valid name"),
        field: "name",
        possible,
    })
}

/// Derives the name of an image from a file name, without its folder and without suffixes such as `.tar.gz`.
pub fn name_from(source: &Path) -> Option<String> {
    let canonical = if source.file_name().is_none() { fs::canonicalize(source).ok() } else { None };
    let path: PathBuf = canonical.unwrap_or_else(|| source.to_owned());
    let mut name = path.file_name()?.to_str()?.to_ascii_lowercase();
    for ending in [".gz", ".xz", ".zst", ".bz2", ".tgz", ".txz", ".tar", ".oci", ".qcow2", ".img", ".raw"] {
        if let Some(shorter) = name.strip_suffix(ending) {
            name = shorter.into();
        }
    }
    blixard_api::check_name(&name, true).is_ok().then_some(name)
}

/// A tar archive of these files, which belong to root and have this mode.
pub fn of_files(mode: u32, files: Vec<(&'static str, Vec<u8>)>) -> Upload {
    produced(move |out| {
        let mut archive = tar::Builder::new(out);
        for (path, bytes) in files {
            let mut header = tar::Header::new_ustar();
            header.set_size(bytes.len() as u64);
            header.set_mode(mode);
            header.set_uid(0);
            header.set_gid(0);
            archive.append_data(&mut header, path, bytes.as_slice())?;
        }
        archive.finish()
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[test]
    fn the_name_of_a_file_is_the_name_of_the_image_when_it_can_be_one() {
        for (path, name) in [
            ("/x/busybox.tar", Some("busybox")),
            ("Debian-12.tar.gz", Some("debian-12")),
            ("img.oci", Some("img")),
            ("debian-12-generic-amd64.qcow2", Some("debian-12-generic-amd64")),
            ("disk.raw.xz", Some("disk")),
            ("layout/", Some("layout")),
            ("my image.tar", None),
            ("-", None),
        ] {
            assert_eq!(name_from(Path::new(path)).as_deref(), name, "{path}");
        }
    }

    #[tokio::test]
    async fn data_and_errors_of_the_writing_thread_reach_the_reader() {
        let (send, receive) = mpsc::channel(PIECES);
        let mut reader = Received { receive, rest: vec![], at: 0 };
        tokio::task::spawn_blocking(move || {
            let mut writer = Pieces(send.clone());
            writer.write_all(&[7; 300_000]).unwrap();
            send.blocking_send(Err(io::Error::other("broken"))).unwrap();
        });
        let mut bytes = vec![0; 300_000];
        reader.read_exact(&mut bytes).await.unwrap();
        assert!(bytes.iter().all(|b| *b == 7));
        assert_eq!(reader.read_u8().await.unwrap_err().to_string(), "broken");
    }

    #[tokio::test]
    async fn a_folder_without_an_oci_layout_is_refused_with_what_to_do() {
        let folder = tempfile::tempdir().unwrap();
        let error = open(folder.path()).await.err().unwrap();
        assert!(error.to_text().contains("tar -C"), "{}", error.to_text());
        assert_eq!(error.code(), 2);
        assert_eq!(open(Path::new("/does/not/exist")).await.err().unwrap().code(), 3);
    }
}
