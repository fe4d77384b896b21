//! Returns what the peer sends. The peer compares, so one check covers both directions.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};

use crate::pattern::PAGE_BYTES;
use crate::tally::spawn;

pub fn start(address: SocketAddr) -> io::Result<()> {
    let (listener, packets) = (TcpListener::bind(address)?, UdpSocket::bind(address)?);
    spawn("packets", move || {
        let mut packet = [0; 8];
        loop {
            // The peer notices what is lost.
            let _lost = packets.recv_from(&mut packet).and_then(|(_, from)| packets.send_to(&packet, from));
        }
    })?;
    spawn("listener", move || {
        for stream in listener.incoming().flatten() {
            let _closed = spawn("stream", move || drop(echo(stream)));
        }
    })
}

fn echo(mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut record = [0; PAGE_BYTES];
    loop {
        stream.read_exact(&mut record)?;
        stream.write_all(&record)?;
    }
}
