//! Switches hosts on again after `poweroff`. The command asks for that with a line on the console of host 0.

use crate::leash::Running;
use crate::qemu::{self, Host};
use crate::say::say;
use std::time::Duration;

/// The beginning of a request. The name of a host follows.
const REQUEST: &str = "rig-switch-on ";
/// Time between two looks at the console. QEMU appends it to a file, so there is no event to wait for.
const PAUSE: Duration = Duration::from_millis(100);

/// Follows the requests until the command has ended. A request for a host that still runs waits until that
/// host is off.
pub fn serve(command: &mut Running, hosts: &mut [Host]) -> Result<(), qemu::Error> {
    let Some((first, others)) = hosts.split_first_mut() else { return Ok(()) };
    let mut followed = vec![0; others.len()];
    while !others.is_empty() && !command.ended() {
        let console = first.log("console");
        for (host, followed) in others.iter_mut().zip(&mut followed) {
            if requests(&console, &host.name()) > *followed && host.switch_on()? {
                say(format_args!("{} was off and is switched on", host.name()));
                *followed += 1;
            }
        }
        std::thread::sleep(PAUSE);
    }
    Ok(())
}

/// Counts the requests for a host. They may follow a line of the kernel or of systemd that has not ended.
fn requests(console: &str, host: &str) -> usize {
    console.matches(&format!("{REQUEST}{host}")).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_request_counts_for_the_host_that_it_names() {
        let console = "rig-switch-on rig1\r\n[ 1.0] rig2rig-switch-on rig1\r\nrig-switch-on ri";
        assert_eq!(requests(console, "rig1"), 2);
        assert_eq!(requests(console, "rig2"), 0);
    }
}
