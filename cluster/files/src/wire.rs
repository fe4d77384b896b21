//! Records within the frames of an exec stream.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::Poll;

use blixard_api::client::exec::{self, Received};
use blixard_copy::operation::{self, Answer, Failure, Record};
use blixard_copy::program::{NO_USER, UNKNOWN};
use blixard_vmm_api::guest::frame::Frame;
use blixard_vmm_api::guest::{WorkloadExit, upgrade};
use bytes::Bytes;
use tokio::io::{AsyncBufRead, AsyncRead, AsyncWrite, BufReader};

use crate::Error;

/// Most characters of a message of the guest.
const MESSAGE_MAX: usize = 2000;

/// The frames to the guest.
pub struct Input(pub Box<dyn AsyncWrite + Send + Unpin>);

impl Input {
    /// Sends a frame.
    pub async fn send(&mut self, frame: Frame) -> io::Result<()> {
        exec::send(&mut self.0, &frame).await
    }
}

/// What the program has sent.
pub enum Item {
    Answer(Answer),
    Data(Bytes),
}

/// The records from the guest. If a call is dropped before it returns, later ones may fail.
pub struct Output {
    stream: BufReader<Box<dyn AsyncRead + Send + Unpin>>,
    /// The rest of the last frame.
    rest: Bytes,
    /// Bytes of the current record of data that are still to come.
    data_left: usize,
    /// The beginning of standard error.
    message: Vec<u8>,
    /// Bytes of all answers so far.
    pub answered: usize,
}

impl Output {
    pub fn new(stream: Box<dyn AsyncRead + Send + Unpin>) -> Self {
        Self {
            stream: BufReader::new(stream),
            rest: Bytes::new(),
            data_left: 0,
            message: vec![],
            answered: 0,
        }
    }

    /// Returns the next answer or the next bytes of data. A failure is an error.
    pub async fn next(&mut self) -> Result<Item, Error> {
        while self.data_left == 0 {
            let header = self.exactly(operation::HEADER).await?.try_into().map_err(|_| Error::Invalid)?;
            match Record::from_header(header).ok_or(Error::Invalid)? {
                (Record::Data, length) => self.data_left = length,
                (Record::Answer, length) => {
                    self.answered = self.answered.saturating_add(length);
                    return match serde_json::from_slice(&self.exactly(length).await?) {
                        Ok(Answer::Failed(Failure { kind, message })) => {
                            Err(Failure { kind, message: printable(&message) }.into())
                        }
                        Ok(answer) => Ok(Item::Answer(answer)),
                        Err(_) => Err(Error::Invalid),
                    };
                }
            }
        }
        let data = self.up_to(self.data_left).await?;
        self.data_left -= data.len();
        Ok(Item::Data(data))
    }

    /// Returns the next answer, where no data may come.
    pub async fn answer(&mut self) -> Result<Answer, Error> {
        match self.next().await? {
            Item::Answer(answer) => Ok(answer),
            Item::Data(_) => Err(Error::Invalid),
        }
    }

    /// Waits for this answer.
    pub async fn expect(&mut self, wanted: &Answer) -> Result<(), Error> {
        if self.answer().await? == *wanted { Ok(()) } else { Err(Error::Invalid) }
    }

    /// Returns at once whether the guest has sent more, or has closed the stream.
    pub async fn is_waiting(&mut self) -> bool {
        let stream = &mut self.stream;
        let has_more =
            poll_fn(|context| Poll::Ready(Pin::new(&mut *stream).poll_fill_buf(context).is_ready()));
        !self.rest.is_empty() || has_more.await
    }

    /// Waits until the program has ended.
    pub async fn end(&mut self) -> Result<(), Error> {
        loop {
            match self.next().await {
                Ok(Item::Answer(Answer::Done)) => {}
                Ok(_) => return Err(Error::Invalid),
                Err(Error::Ended(0)) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    async fn exactly(&mut self, length: usize) -> Result<Vec<u8>, Error> {
        let mut bytes = Vec::with_capacity(length);
        while bytes.len() < length {
            bytes.extend_from_slice(&self.up_to(length - bytes.len()).await?);
        }
        Ok(bytes)
    }

    /// Returns at least one byte of standard output.
    async fn up_to(&mut self, most: usize) -> Result<Bytes, Error> {
        while self.rest.is_empty() {
            match exec::receive(&mut self.stream).await? {
                Received::Stdout(bytes) => self.rest = bytes.into(),
                Received::Stderr(bytes) => {
                    let room = MESSAGE_MAX.saturating_sub(self.message.len());
                    self.message.extend(bytes.iter().take(room));
                }
                Received::Exit(exit) if exit.shell_code() == UNKNOWN => return Err(Error::OlderInit),
                Received::Exit(WorkloadExit::NotStarted(code)) => {
                    let text = printable(&String::from_utf8_lossy(&self.message));
                    let lacks_user = code == NO_USER || upgrade::names_no_user(&text);
                    return Err(if lacks_user { Error::NoUser(text) } else { Error::NotStarted(text) });
                }
                Received::Exit(exit) => return Err(Error::Ended(exit.shell_code())),
                Received::Refused(reason) => return Err(Error::Refused(printable(&reason.text))),
            }
        }
        Ok(self.rest.split_to(most.min(self.rest.len())))
    }
}

/// A message of the guest as one short line, which cannot control a terminal or forge a line of a log.
fn printable(text: &str) -> String {
    let letters = text.trim_end().chars().take(MESSAGE_MAX);
    letters.map(|letter| if letter.is_control() { char::REPLACEMENT_CHARACTER } else { letter }).collect()
}
