//! Exec and logs of a real guest over WebSocket.

use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use blixard_lab::Host;
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::{Message, client};

/// Opens `VM:ACTION`, sends these messages, and reads until the node closes the stream normally. Returns the
/// data by channel.
fn exchange(host: Host, vm: &str, action: &str, messages: &[&[u8]]) -> BTreeMap<u8, String> {
    let stream = UnixStream::connect(host.socket()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
    let url = format!("ws://localhost/v1/projects/default/vms/{vm}:{action}");
    let (mut socket, _) = client(url, stream).unwrap();
    for message in messages {
        socket.send(Message::binary(message.to_vec())).unwrap();
    }
    let mut channels = BTreeMap::<u8, String>::new();
    loop {
        match socket.read().unwrap() {
            Message::Binary(bytes) => {
                channels.entry(bytes[0]).or_default().push_str(&String::from_utf8_lossy(&bytes[1..]));
            }
            Message::Ping(_) => {}
            Message::Close(Some(frame)) if u16::from(frame.code) == 1000 => return channels,
            other => panic!("{other:?} after {channels:?}"),
        }
    }
}

/// Checks input, both outputs and the exit code of a command, and that the log of the VM contains `logged`.
pub fn exec_and_logs(host: Host, vm: &str, logged: &str) {
    // The script is `cat; echo wrong >&2; exit 3`.
    let exec = "exec?stdin=true&command=sh&command=-c&command=cat%3B+echo+wrong+%3E%262%3B+exit+3";
    let channels = exchange(host, vm, exec, &[b"\0input".as_slice(), b"\xff\0".as_slice()]);
    assert_eq!((channels[&1].as_str(), channels[&2].as_str()), ("input", "wrong\n"));
    assert_eq!(serde_json::from_str::<Value>(&channels[&3]).unwrap(), json!({"exit_code": 3}));
    let log = exchange(host, vm, "logs", &[]);
    assert!(log[&1].contains(logged), "{log:?}");
}
