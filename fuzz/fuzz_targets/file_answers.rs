//! Fuzzes what a guest answers to operations on files.
#![no_main]

use blixard_files::{Error, Guest, Watch};
use blixard_vmm_api::guest::frame::Frame;
use libfuzzer_sys::fuzz_target;

/// Returns the number of bytes of content that the operation has delivered.
async fn operate(guest: Guest, operation: u8) -> Result<usize, Error> {
    match operation % 5 {
        0 => guest.stat("f").await.map(|_| 0),
        1 => guest.list("d", 2).await?.collect().await.map(|_| 0),
        2 => {
            let (mut download, mut length) = (guest.read("f").await?, 0);
            while let Some(bytes) = download.next().await? {
                length += bytes.len();
            }
            assert!(download.length().is_none_or(|left| left == 0), "a download has ended early");
            Ok(length)
        }
        3 => {
            let mut upload = guest.write("f", None).await?;
            upload.write(b"data").await?;
            upload.finish().await.map(|_| 0)
        }
        _ => {
            let mut changes = guest.watch(Watch::default()).await?;
            loop {
                changes.next().await?;
            }
        }
    }
}

fuzz_target!(|data: &[u8]| {
    let [operation, size, output @ ..] = data else { return };
    let frames = output.chunks(usize::from(*size) + 1).map(|part| Frame::Stdout(part.into()));
    let stream: Vec<u8> = frames.flat_map(|frame| frame.encode(|_| None).unwrap()).collect();
    let guest = Guest::new(tokio::io::join(std::io::Cursor::new(stream), tokio::io::sink()), "");
    match tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(operate(guest, *operation)) {
        Ok(length) => assert!(length <= output.len()),
        Err(error) => assert!(!error.to_string().contains(char::is_control), "{error:?}"),
    }
});
