//! The pump connected to a simulated guest by a pipe in memory.

use blixard_vmm_api::guest::Command;
use blixard_vmm_api::guest::frame::{self, ExecRequest};
use tokio::io::{DuplexStream, duplex};

use super::*;

/// Runs a command to its end, and collects its output.
async fn pump(
    stream: impl AsyncRead + AsyncWrite,
    request: ExecRequest,
    input: Option<impl AsyncRead + Unpin>,
    events: mpsc::Receiver<Frame>,
    mut out: impl AsyncWrite + Unpin,
    mut err: impl AsyncWrite + Unpin,
) -> Result<WorkloadExit, PumpError> {
    let show = async |from, bytes: &[u8]| match from {
        OutputStream::Stdout => show(&mut out, bytes).await,
        OutputStream::Stderr => show(&mut err, bytes).await,
    };
    converse(stream, &Frame::Start(request), input, events, show).await
}

const NO_INPUT: Option<&[u8]> = None;

fn request(stdin: bool) -> ExecRequest {
    ExecRequest { command: Command { args: vec!["x".into()], ..Command::default() }, terminal: None, stdin }
}

async fn next(guest: &mut DuplexStream) -> Frame {
    let mut header = [0; frame::HEADER];
    guest.read_exact(&mut header).await.unwrap();
    let (kind, length) = frame::decode_header(header).unwrap();
    let mut payload = vec![0; length];
    guest.read_exact(&mut payload).await.unwrap();
    Frame::decode(kind, payload, |t| serde_json::from_slice(t).ok()).unwrap()
}

async fn say(guest: &mut DuplexStream, frame: Frame) {
    guest.write_all(&frame.encode(|_| None).unwrap()).await.unwrap();
}

fn no_events() -> mpsc::Receiver<Frame> {
    mpsc::channel(1).1
}

#[tokio::test]
async fn a_mebibyte_of_input_is_echoed_in_order_through_a_small_pipe() {
    let input: Vec<u8> = (0..1u32 << 18).flat_map(|i| i.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
    let (host, mut guest) = duplex(1000);
    let echo = async {
        assert_eq!(next(&mut guest).await, Frame::Start(request(true)));
        loop {
            match next(&mut guest).await {
                Frame::Stdin(bytes) if bytes.is_empty() => break,
                Frame::Stdin(bytes) => say(&mut guest, Frame::Stdout(bytes)).await,
                other => panic!("{other:?}"),
            }
        }
        say(&mut guest, Frame::Stderr(b"done".to_vec())).await;
        say(&mut guest, Frame::Exit(WorkloadExit::Code(7))).await;
    };
    let (mut out, mut err) = (vec![], vec![]);
    let run = pump(host, request(true), Some(input.as_slice()), no_events(), &mut out, &mut err);
    let (result, ()) = tokio::join!(run, echo);
    assert_eq!(result.unwrap(), WorkloadExit::Code(7));
    assert!(out == input && err == b"done");
}

#[tokio::test]
async fn sizes_and_signals_reach_the_guest_while_input_is_silent() {
    let (host, mut guest) = duplex(1000);
    let (send, events) = mpsc::channel(4);
    let (silent, _kept) = duplex(1);
    let script = async {
        next(&mut guest).await;
        send.send(Frame::Resize(100, 40)).await.unwrap();
        assert_eq!(next(&mut guest).await, Frame::Resize(100, 40));
        send.send(Frame::Signal(2)).await.unwrap();
        assert_eq!(next(&mut guest).await, Frame::Signal(2));
        say(&mut guest, Frame::Exit(WorkloadExit::Signal(2))).await;
    };
    let run = pump(host, request(true), Some(silent), events, vec![], vec![]);
    let (result, ()) = tokio::join!(run, script);
    assert_eq!(result.unwrap().shell_code(), 130);
}

#[tokio::test]
async fn a_command_that_ends_before_it_has_read_its_input_still_returns_its_exit_code() {
    let (host, mut guest) = duplex(1000);
    let script = async {
        next(&mut guest).await;
        say(&mut guest, Frame::Exit(WorkloadExit::NotStarted(127))).await;
        // The pipe is full, because the guest never reads the rest of the input.
        guest
    };
    let endless = tokio::io::repeat(7);
    let run = pump(host, request(true), Some(endless), no_events(), vec![], vec![]);
    let (result, _guest) = tokio::join!(run, script);
    assert_eq!(result.unwrap().shell_code(), 127);
}

#[tokio::test]
async fn refusals_lost_connections_and_invalid_data_are_different_errors() {
    let run = async |bytes: Vec<u8>| {
        let (host, mut guest) = duplex(4096);
        guest.write_all(&bytes).await.unwrap();
        drop(guest);
        pump(host, request(false), NO_INPUT, no_events(), vec![], vec![]).await.unwrap_err()
    };
    let refused = Frame::Refused("busy".into()).encode(|_| None).unwrap();
    assert_eq!(run(refused).await.to_string(), "the VM refused: busy");
    let half = Frame::Stdout(vec![1; 100]).encode(|_| None).unwrap()[..50].to_vec();
    assert!(matches!(run(half).await, PumpError::Stream(ReceiveError::Lost(_))));
    assert!(matches!(
        run(vec![16, 0, 0, 0, 255, 255, 255, 255]).await,
        PumpError::Stream(ReceiveError::Invalid(_))
    ));
    assert!(matches!(run(vec![99, 0, 0, 0, 0, 0, 0, 0]).await, PumpError::Stream(ReceiveError::Invalid(_))));
    let backwards = Frame::Signal(9).encode(|_| None).unwrap();
    assert!(
        matches!(run(backwards).await, PumpError::Stream(ReceiveError::Invalid(_))),
        "only hosts send this frame"
    );
}
