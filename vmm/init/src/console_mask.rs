//! Sends the values of secrets to the VMM, which masks them in the log of the serial console. Output on the
//! console does not pass through init.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use libc::POLLIN;

use crate::sys;

/// Longest wait for the VMM's confirmation. The node waits 20 s for the reply of init.
const CONFIRMATION_TIME: Duration = Duration::from_secs(15);

/// Sends an encoded list of values, and waits until the VMM masks them.
///
/// # Errors
/// The connection fails, or the VMM does not confirm the values in time.
pub fn send(mut connect: impl FnMut() -> io::Result<OwnedFd>, list: &[u8]) -> io::Result<()> {
    let is_refusal = |error: &io::Error| error.kind() == ErrorKind::ConnectionReset;
    // Any VMM refuses once if an earlier connection from the same port has timed out.
    let mut connection =
        match connect().or_else(|error| if is_refusal(&error) { connect() } else { Err(error) }) {
            // An older VMM does not know the port. Its guests must still get their secrets.
            Err(error) if is_refusal(&error) => return Ok(()),
            other => File::from(other?),
        };
    connection.write_all(list)?;
    if sys::poll(&[(connection.as_fd(), POLLIN)], Some(CONFIRMATION_TIME)) == [0] {
        return Err(ErrorKind::TimedOut.into());
    }
    connection.read_exact(&mut [0])
}

#[cfg(test)]
mod tests {
    use std::net::Shutdown;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn the_end_of_the_stream_is_no_confirmation() {
        for reply in [&[0][..], &[]] {
            let (init, mut vmm) = UnixStream::pair().unwrap();
            vmm.write_all(reply).unwrap();
            vmm.shutdown(Shutdown::Write).unwrap();
            assert_eq!(send(move || init.try_clone().map(OwnedFd::from), b"list").is_err(), reply.is_empty());
            assert_eq!(io::read_to_string(vmm).unwrap(), "list");
        }
    }

    #[test]
    fn only_two_refusals_in_a_row_mean_an_older_vmm() {
        use ErrorKind::{ConnectionReset, TimedOut};
        let continues = |errors: [ErrorKind; 2]| {
            let mut errors = errors.into_iter();
            send(|| Err(errors.next().unwrap().into()), b"list").is_ok()
        };
        assert!(continues([ConnectionReset, ConnectionReset]));
        assert!(!continues([ConnectionReset, TimedOut]) && !continues([TimedOut, ConnectionReset]));
    }
}
