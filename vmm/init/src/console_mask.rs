//! Sends the values of secrets to the VMM, which masks them in the log of the serial console. Output on the
//! console does not pass through init.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use blixard_vmm_api::mask::list;
use libc::POLLIN;
use nix::sys::socket::{Shutdown, shutdown};

use crate::sys;

/// Longest wait for the VMM's confirmation. The node waits 20 s for the reply of init.
const CONFIRMATION_TIME: Duration = Duration::from_secs(15);

/// Sends the values over a new connection, and waits until the VMM masks them.
///
/// # Errors
/// The connection fails, or the VMM does not confirm the values in time.
pub fn send(connection: io::Result<OwnedFd>, values: &[&[u8]]) -> io::Result<()> {
    let mut connection = match connection {
        // An older VMM does not know the port. Its guests must still get their secrets.
        Err(error) if error.kind() == ErrorKind::ConnectionReset => return Ok(()),
        other => File::from(other?),
    };
    connection.write_all(&list::encode(values))?;
    shutdown(connection.as_raw_fd(), Shutdown::Write)?;
    let begin = Instant::now();
    while let Some(left) = CONFIRMATION_TIME.checked_sub(begin.elapsed()) {
        if sys::poll(&[(connection.as_fd(), POLLIN)], Some(left)) != [0] {
            return Ok(());
        }
    }
    Err(ErrorKind::TimedOut.into())
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn init_waits_until_the_vmm_has_confirmed_the_values() {
        let (init, mut vmm) = UnixStream::pair().unwrap();
        let sending = std::thread::spawn(|| send(Ok(init.into()), &[b"one", b"two"]));
        let mut bytes = Vec::new();
        vmm.read_to_end(&mut bytes).unwrap();
        assert_eq!(list::decode(&bytes).unwrap().collect::<Vec<_>>(), [b"one", b"two"]);
        std::thread::sleep(Duration::from_millis(50));
        assert!(!sending.is_finished());
        drop(vmm);
        sending.join().unwrap().unwrap();
    }

    #[test]
    fn only_the_refusal_of_an_older_vmm_is_ignored() {
        assert!(send(Err(ErrorKind::ConnectionReset.into()), &[b"one"]).is_ok());
        assert!(send(Err(ErrorKind::TimedOut.into()), &[b"one"]).is_err());
    }
}
