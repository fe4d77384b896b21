//! The body of an upload, decompressed piece by piece.

use std::io::Write;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, header};
use bytes::{Buf, Bytes};
use flate2::write::MultiGzDecoder;
use http_body_util::BodyExt;
use tokio::time::timeout;

use crate::error::Error;

/// Longest pause of a client within its upload.
const SILENCE: Duration = Duration::from_secs(300);
/// Longest time in which the rest of a failed upload is read.
const DRAIN_TIME: Duration = Duration::from_secs(20);

pub struct Source {
    body: Body,
    gzip: Option<Box<MultiGzDecoder<Vec<u8>>>>,
    /// Compressed bytes that the decoder has not taken yet.
    rest: Bytes,
}

impl Source {
    pub fn new(body: Body) -> Self {
        Self { body, gzip: None, rest: Bytes::new() }
    }

    /// Applies the header `Content-Encoding`.
    pub fn decode(&mut self, headers: &HeaderMap) -> Result<(), Error> {
        match headers
            .get(header::CONTENT_ENCODING)
            .map(|name| name.as_bytes().to_ascii_lowercase())
            .as_deref()
        {
            None | Some(b"identity") => {}
            Some(b"gzip") => self.gzip = Some(Box::new(MultiGzDecoder::new(vec![]))),
            Some(_) => return Err(Error::unsupported("this Content-Encoding", "use gzip or none")),
        }
        Ok(())
    }

    /// Returns the next bytes, which may be none, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let damaged = |error| Error::invalid(format!("the body is not valid gzip: {error}"));
        while self.rest.is_empty() {
            let frame = timeout(SILENCE, self.body.frame()).await;
            match frame.map_err(|_| Error::invalid("the client has stopped sending the file"))? {
                Some(Ok(frame)) => self.rest = frame.into_data().unwrap_or_default(),
                Some(Err(_)) => return Err(Error::invalid("the body of the request is cut off")),
                None => {
                    self.body = Body::empty();
                    let last = self.gzip.take().map(|gzip| gzip.finish()).transpose().map_err(damaged)?;
                    return Ok(last.map(Bytes::from));
                }
            }
        }
        let Some(gzip) = &mut self.gzip else { return Ok(Some(std::mem::take(&mut self.rest))) };
        // One write yields at most the decoder's buffer, however well the bytes are compressed.
        let taken = gzip.write(&self.rest).map_err(damaged)?;
        self.rest.advance(taken);
        let piece = std::mem::take(gzip.get_mut());
        tokio::task::coop::consume_budget().await;
        Ok(Some(piece.into()))
    }

    /// Reads the rest of the body. The SDKs read the response only after they have sent it, and would report
    /// a broken connection instead of the error.
    pub async fn drain(mut self) {
        let all = async { while let Some(Ok(_)) = self.body.frame().await {} };
        timeout(DRAIN_TIME, all).await.ok();
    }
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;

    /// The lengths of all pieces.
    async fn lengths(compressed: &[u8]) -> Result<Vec<usize>, Error> {
        let mut source = Source::new(compressed.to_vec().into());
        source.decode(&HeaderMap::from_iter([(header::CONTENT_ENCODING, "GZip".parse().unwrap())]))?;
        let mut all = vec![];
        while let Some(piece) = source.next().await? {
            all.push(piece.len());
        }
        Ok(all)
    }

    #[tokio::test]
    async fn gzip_is_decoded_in_small_pieces_and_must_be_complete() {
        let mut encoder = GzEncoder::new(vec![], Compression::default());
        encoder.write_all(&vec![0; 8 << 20]).unwrap();
        let whole = encoder.finish().unwrap();
        let pieces = lengths(&whole.repeat(2)).await.unwrap();
        assert_eq!(pieces.iter().sum::<usize>(), 16 << 20);
        assert!(pieces.iter().all(|length| *length <= 128 << 10));
        let longer = [whole.as_slice(), b"more than a header"].concat();
        for wrong in [&whole[..whole.len() - 1], &whole[..100], &whole[..3], b"", b"not compressed", &longer]
        {
            assert!(lengths(wrong).await.is_err(), "{} bytes", wrong.len());
        }
    }
}
