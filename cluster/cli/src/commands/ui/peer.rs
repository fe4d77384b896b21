//! Finds the user at the other end of a connection on this computer.

use std::net::SocketAddr;

/// Whether the connection from `from` to `to` belongs to root, to the user of this process, or to the one
/// who has started it through `sudo` or `su`.
pub fn is_own_user(from: SocketAddr, to: SocketAddr) -> bool {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let callers = [std::env::var("SUDO_UID").unwrap_or_default(), read("/proc/self/loginuid")];
    let mut own =
        callers.iter().filter_map(|uid| uid.parse().ok()).chain([0, nix::unistd::geteuid().as_raw()]);
    user_in(&read("/proc/net/tcp"), from, to).is_some_and(|user| own.any(|uid| uid == user))
}

/// Reads lines `NUMBER: LOCAL REMOTE STATE QUEUES TIMER RETRIES UID …`. A socket that its process has closed
/// has the uid 0, so only established ones count.
fn user_in(table: &str, from: SocketAddr, to: SocketAddr) -> Option<u32> {
    let written = |address| match address {
        SocketAddr::V4(it) => Some(format!("{:08X}:{:04X}", u32::from_ne_bytes(it.ip().octets()), it.port())),
        SocketAddr::V6(_) => None,
    };
    let wanted = [written(from)?, written(to)?, "01".to_owned()];
    let mut lines = table.lines().map(|line| line.split_ascii_whitespace().skip(1));
    lines.find(|words| words.clone().take(3).eq(&wanted))?.nth(6)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_user_of_an_open_connection_is_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let to = listener.local_addr().unwrap();
        let client = TcpStream::connect(to).unwrap();
        let (_accepted, from) = listener.accept().unwrap();
        let user = || user_in(&std::fs::read_to_string("/proc/net/tcp").unwrap(), from, to);
        assert_eq!(user(), Some(nix::unistd::geteuid().as_raw()));
        client.shutdown(std::net::Shutdown::Write).unwrap();
        assert_eq!(user(), None);
    }
}
