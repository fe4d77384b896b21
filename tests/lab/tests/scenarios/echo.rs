//! A server and a client that notice a lost TCP connection or UDP flow. They run on hosts and in guests.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The first argument that selects this file's programs.
pub const WORD: &str = "--echo";
const PAUSE: Duration = Duration::from_millis(100);

/// `PORT FILE SERVER...`: serves the port, and calls each server over one TCP connection and one UDP flow.
/// The file gets the number of replies on each. A number stops growing when its connection is lost.
pub fn run(port: &str, file: &str, servers: &[String]) -> ! {
    let address = format!("0.0.0.0:{port}");
    let replies: Vec<[AtomicU64; 2]> = servers.iter().map(|_| Default::default()).collect();
    std::thread::scope(|scope| {
        scope.spawn(|| serve_tcp(&address));
        scope.spawn(|| serve_udp(&address));
        for (server, [tcp, udp]) in servers.iter().zip(&replies) {
            scope.spawn(move || call_tcp(server, tcp));
            scope.spawn(move || call_udp(server, udp));
        }
        loop {
            let line = |(server, [tcp, udp]): (&String, &[AtomicU64; 2])| {
                format!("tcp/{server} {tcp:?}\nudp/{server} {udp:?}\n")
            };
            let new = format!("{file}.new");
            std::fs::write(&new, servers.iter().zip(&replies).map(line).collect::<String>()).unwrap();
            std::fs::rename(new, file).unwrap();
            std::thread::sleep(2 * PAUSE);
        }
    })
}

fn serve_tcp(address: &str) {
    for stream in TcpListener::bind(address).unwrap().incoming().flatten() {
        std::thread::spawn(move || std::io::copy(&mut &stream, &mut &stream));
    }
}

/// Replies with the sender's address.
fn serve_udp(address: &str) {
    let socket = UdpSocket::bind(address).unwrap();
    loop {
        if let Ok((_, sender)) = socket.recv_from(&mut [0; 1]) {
            drop(socket.send_to(sender.to_string().as_bytes(), sender));
        }
    }
}

fn call_tcp(server: &str, replies: &AtomicU64) {
    let mut stream = loop {
        match TcpStream::connect(server) {
            Ok(stream) => break stream,
            Err(_) => std::thread::sleep(PAUSE),
        }
    };
    let mut lines = BufReader::new(stream.try_clone().unwrap()).lines();
    for number in 0_u64.. {
        stream.write_all(format!("{number}\n").as_bytes()).unwrap();
        assert_eq!(lines.next().unwrap().unwrap(), number.to_string());
        replies.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(PAUSE);
    }
}

/// Datagrams may be lost. The flow is lost if the server sees another sender.
fn call_udp(server: &str, replies: &AtomicU64) {
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    socket.connect(server).unwrap();
    socket.set_read_timeout(Some(5 * PAUSE)).unwrap();
    let (mut first, mut reply) = (None, [0; 64]);
    loop {
        if let Ok(length) = socket.send(b"?").and_then(|_| socket.recv(&mut reply)) {
            let seen = String::from_utf8_lossy(&reply[..length]).into_owned();
            assert_eq!(*first.get_or_insert_with(|| seen.clone()), seen, "the sender that {server} sees");
            replies.fetch_add(1, Ordering::Relaxed);
        }
        std::thread::sleep(PAUSE);
    }
}
