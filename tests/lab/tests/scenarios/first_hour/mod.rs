//! The commands of the manual that users of Docker, Incus, compose files or kubectl try first.

pub mod compose;
pub mod docker;
pub mod incus;
pub mod jobs;
pub mod kubectl;
pub mod volumes;

use blixard_lab::Host;

/// The address of each host on `eth0`.
const UPLINK: &str = "10.0.2.15";

/// Reads a page on the host. It waits, because a VM is ready a moment before its server listens.
#[track_caller]
fn page(host: Host, address: &str, port: u16) -> String {
    host.until(&format!("curl -sS -m 60 http://{address}:{port}/")).trim_end().to_owned()
}

/// Reads a page inside a VM of the image `debian`, which resolves names with glibc.
#[track_caller]
fn page_inside(host: Host, vm: &str, server: &str, port: u16) -> String {
    let script =
        format!(r"exec 3<>/dev/tcp/{server}/{port}; printf 'GET / HTTP/1.0\r\n\r\n' >&3; tail -n 1 <&3");
    host.exec(vm, &["timeout", "20", "bash", "-c", &script]).trim_end().to_owned()
}
