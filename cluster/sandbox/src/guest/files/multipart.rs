//! Reads `multipart/form-data` (RFC 7578) in bounded memory. The crate multer limits neither the head of a
//! part nor the bytes that it reads ahead.

use bytes::{Buf, Bytes, BytesMut};
use memchr::memmem;

use super::source::Source;
use crate::error::Error;

/// Longest head of a part in bytes.
const HEAD_MAX: usize = 32 << 10;

pub struct Multipart<'a> {
    source: &'a mut Source,
    delimiter: memmem::Finder<'static>,
    buffer: BytesMut,
    /// The buffer begins with the content of a part, or with the text before the first one.
    is_in_part: bool,
}

/// The head of a part.
#[derive(Debug, PartialEq, Eq)]
pub struct Part {
    pub name: Option<String>,
    pub file_name: Option<String>,
}

impl<'a> Multipart<'a> {
    pub fn new(source: &'a mut Source, content_type: &str) -> Result<Self, Error> {
        let boundary = parameter(content_type, "boundary").filter(|text| (1..=70).contains(&text.len()));
        let boundary = boundary.ok_or_else(|| Error::invalid("the Content-Type has no valid boundary"))?;
        let delimiter = memmem::Finder::new(format!("\r\n--{boundary}").as_bytes()).into_owned();
        Ok(Self { source, delimiter, buffer: BytesMut::from("\r\n"), is_in_part: true })
    }

    /// Skips the rest of the current part. Returns the next one, or `None` after the last.
    pub async fn part(&mut self) -> Result<Option<Part>, Error> {
        while self.data().await?.is_some() {}
        loop {
            if self.buffer.starts_with(b"--") {
                return Ok(None);
            }
            let searched = self.buffer.get(..HEAD_MAX).unwrap_or(&self.buffer);
            if let Some(end) = memmem::find(searched, b"\r\n\r\n") {
                self.is_in_part = true;
                return head(&self.buffer.split_to(end + 4)).map(Some);
            }
            if self.buffer.len() >= HEAD_MAX {
                return Err(Error::invalid(format!("the head of a part has more than {HEAD_MAX} bytes")));
            }
            self.fill().await?;
        }
    }

    /// Returns the next bytes of the current part, or `None` at its end.
    pub async fn data(&mut self) -> Result<Option<Bytes>, Error> {
        let length = self.delimiter.needle().len();
        while self.is_in_part {
            match self.delimiter.find(&self.buffer) {
                Some(0) => {
                    self.buffer.advance(length);
                    self.is_in_part = false;
                }
                Some(end) => return Ok(Some(self.buffer.split_to(end).freeze())),
                // The last bytes may be the beginning of a delimiter.
                None if self.buffer.len() > length => {
                    return Ok(Some(self.buffer.split_to(self.buffer.len() - length).freeze()));
                }
                None => self.fill().await?,
            }
        }
        Ok(None)
    }

    async fn fill(&mut self) -> Result<(), Error> {
        let bytes = self.source.next().await?;
        self.buffer.extend_from_slice(
            &bytes.ok_or_else(|| Error::invalid("the form ends before its last boundary"))?,
        );
        Ok(())
    }
}

fn head(bytes: &[u8]) -> Result<Part, Error> {
    let text = str::from_utf8(bytes).map_err(|_| Error::invalid("the head of a part is not UTF-8"))?;
    let mut headers = text.split("\r\n").filter_map(|line| line.split_once(':'));
    let disposition = headers.find(|(name, _)| name.eq_ignore_ascii_case("content-disposition"));
    let value = disposition.map_or("", |(_, value)| value);
    // Browsers and the SDKs encode these three characters.
    let decode = |name: String| name.replace("%22", "\"").replace("%0A", "\n").replace("%0D", "\r");
    Ok(Part { name: parameter(value, "name"), file_name: parameter(value, "filename").map(decode) })
}

/// A parameter of a header such as `form-data; name="file"`.
fn parameter(header: &str, wanted: &str) -> Option<String> {
    let mut rest = header.split_once(';')?.1;
    loop {
        let (name, after) = rest.split_once('=')?;
        let (value, after) = match after.strip_prefix('"') {
            Some(text) => quoted(text)?,
            None => (after.split(';').next()?.trim().to_owned(), after),
        };
        if name.trim().eq_ignore_ascii_case(wanted) {
            return Some(value);
        }
        rest = after.split_once(';')?.1;
    }
}

/// The text up to the closing quote, and what follows. Some clients escape a backslash, and others do not.
fn quoted(text: &str) -> Option<(String, &str)> {
    let (mut value, mut letters) = (String::new(), text.chars());
    loop {
        match letters.next()? {
            '"' => return Some((value, letters.as_str())),
            '\\' if letters.as_str().starts_with(['"', '\\']) => value.push(letters.next()?),
            letter => value.push(letter),
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    /// The file names and contents of a form that arrives in pieces of this length.
    async fn read(form: &str, length: usize) -> Result<Vec<(String, String)>, Error> {
        let pieces: Vec<std::io::Result<Vec<u8>>> =
            form.as_bytes().chunks(length).map(|c| Ok(c.into())).collect();
        let mut source = Source::new(Body::from_stream(futures::stream::iter(pieces)));
        let mut form = Multipart::new(&mut source, "multipart/form-data; charset=utf-8; Boundary=\"b;1\"")?;
        let mut all = vec![];
        while let Some(part) = form.part().await? {
            let mut content = vec![];
            while let Some(bytes) = form.data().await? {
                content.extend(bytes);
            }
            all.push((part.file_name.unwrap_or_default(), String::from_utf8(content).unwrap()));
        }
        Ok(all)
    }

    const FORM: &str = "--b;1\r\nContent-Disposition: form-data; name=\"file\"; \
        filename=\"a/ü; x=%22\\\\\\y\"\r\n\
        Content-Type: text/plain\r\n\r\n\r\n--b;\r\n--b;1\r\ncontent-disposition: form-data; filename=empty; \
        name=file\r\n\r\n\r\n--b;1--";

    #[tokio::test]
    async fn a_form_is_read_however_it_is_split() {
        let expected = [("a/ü; x=\"\\\\y".into(), "\r\n--b;".into()), ("empty".into(), String::new())];
        for length in 1..=FORM.len() {
            assert_eq!(read(FORM, length).await.unwrap(), expected, "{length}");
        }
    }

    #[tokio::test]
    async fn a_form_that_is_cut_off_or_has_an_endless_head_is_refused() {
        for end in (0..FORM.len()).filter(|end| FORM.is_char_boundary(*end)) {
            assert!(read(FORM.get(..end).unwrap(), 7).await.is_err(), "{end}");
        }
        let long = format!("--b;1\r\nX: {}\r\n\r\n\r\n--b;1--", "x".repeat(HEAD_MAX));
        assert!(read(&long, 1 << 20).await.unwrap_err().message.contains("head of a part"));
    }
}
