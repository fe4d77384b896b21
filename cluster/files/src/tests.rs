//! Guests that violate the protocol. The tests of init and the scenarios cover those that keep to it.

use blixard_copy::operation::{Answer, PAYLOAD_MAX, Record};
use blixard_vmm_api::guest::WorkloadExit;
use blixard_vmm_api::guest::frame::Frame;
use tokio::io::AsyncWriteExt;

use crate::{Change, ChangeKind, Error, Failure, FailureKind, Guest};

/// A guest that sends these frames, and then keeps the stream open without reading.
fn guest(frames: impl IntoIterator<Item = Frame, IntoIter: Send + 'static>) -> Guest {
    let (ours, mut theirs) = tokio::io::duplex(64 << 10);
    let frames = frames.into_iter();
    tokio::spawn(async move {
        for frame in frames {
            if theirs.write_all(&frame.encode(|_| None).unwrap()).await.is_err() {
                return;
            }
        }
        std::future::pending::<()>().await;
    });
    Guest::new(ours, "")
}

fn record(kind: Record, payload: &[u8]) -> Vec<u8> {
    [kind.header(payload.len()).as_slice(), payload].concat()
}

fn answer(answer: &Answer) -> Frame {
    Frame::Stdout(record(Record::Answer, &serde_json::to_vec(answer).unwrap()))
}

#[tokio::test]
async fn an_older_init_is_recognised_with_and_without_the_program() {
    for exit in [WorkloadExit::Code(127), WorkloadExit::NotStarted(127)] {
        assert!(matches!(guest([Frame::Exit(exit)]).stat("/").await, Err(Error::OlderInit)));
    }
}

#[tokio::test]
async fn a_missing_user_is_recognised_by_its_code_and_by_the_text_of_an_older_init() {
    let older = "user \"ann\" is not in /etc/passwd of the image\n";
    for (text, code, lacks_user) in
        [("who?", 67, true), (older, 126, true), ("/home: not a folder", 126, false)]
    {
        let frames = [Frame::Stderr(text.into()), Frame::Exit(WorkloadExit::NotStarted(code))];
        assert_eq!(matches!(guest(frames).stat("/").await, Err(Error::NoUser(_))), lacks_user, "{text}");
    }
}

#[tokio::test]
async fn an_endless_list_ends_with_an_error() {
    for length in [1, 200_000] {
        let change = Change { kind: ChangeKind::Written, name: "x".repeat(length), entry: None };
        let changes = guest(std::iter::repeat(answer(&Answer::Change(change)))).fetch_changes("id").await;
        assert_eq!(changes.unwrap().collect().await.unwrap_err().kind(), Some(FailureKind::Limit));
    }
}

#[tokio::test]
async fn wrong_records_are_refused() {
    let too_long = Record::Answer.header(PAYLOAD_MAX + 1).to_vec();
    for bytes in [too_long, b"hello".to_vec(), record(Record::Answer, b"{"), record(Record::Data, b"x")] {
        assert!(matches!(guest([Frame::Stdout(bytes)]).stat("/").await, Err(Error::Invalid)));
    }
    let silent = guest([Frame::Exit(WorkloadExit::Code(0))]).remove("/a", false).await;
    assert!(matches!(silent, Err(Error::Ended(0))));
}

#[tokio::test]
async fn a_file_has_the_announced_length_however_its_records_are_split() {
    let read = async |announced| {
        let data = record(Record::Data, b"text").into_iter().map(|byte| Frame::Stdout(vec![byte]));
        let opened = answer(&Answer::Opened { bytes: announced });
        let mut file =
            guest([opened].into_iter().chain(data).chain([answer(&Answer::Done)])).read("a").await?;
        let mut all = vec![];
        while let Some(bytes) = file.next().await? {
            all.extend(bytes);
        }
        Ok::<_, Error>(all)
    };
    assert_eq!(read(Some(4)).await.unwrap(), b"text");
    assert_eq!(read(None).await.unwrap(), b"text");
    assert!(matches!(read(Some(3)).await, Err(Error::Invalid)));
    assert!(matches!(read(Some(5)).await, Err(Error::Invalid)));
}

#[tokio::test]
async fn an_upload_ends_when_the_guest_fails_and_its_message_stays_short_text() {
    let failure = Failure { kind: FailureKind::DiskFull, message: "full\x1b[2J\n".repeat(1000) };
    let guest = guest([answer(&Answer::Ready), answer(&Answer::Failed(failure))]);
    let error = guest.write("a", None).await.unwrap().write(&vec![0; 1 << 20]).await.unwrap_err();
    assert_eq!(error.kind(), Some(FailureKind::DiskFull));
    assert!(error.to_string().len() < 4000 && !error.to_string().contains(char::is_control));
}
