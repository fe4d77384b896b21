//! Finds out whether a joining host is behind NAT. The host shows its key at its own address meanwhile,
//! because a private address may belong to another computer on the cluster's side.

use std::net::IpAddr;
use std::time::Duration;

use blixard_api::cluster::{Applicant, Nat};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

/// Longest wait for the joining host. It allows for one lost packet.
const CALL_MAX: Duration = Duration::from_secs(2);

/// Sends the public key to each connection.
pub async fn show(listener: TcpListener, public_key: &str) -> ! {
    loop {
        match listener.accept().await {
            Ok((mut stream, _)) => drop(stream.write_all(public_key.as_bytes()).await),
            Err(_) => tokio::time::sleep(CALL_MAX).await,
        }
    }
}

/// `from` is the address from which the request has come. If it is the host's own, no gateway is in between,
/// and a failed call would only show that a firewall is still closed.
pub async fn is_behind_nat(applicant: &Applicant, from: Option<IpAddr>) -> bool {
    let is_translated = from.is_some_and(|from| from.to_canonical() != applicant.address.ip().to_canonical());
    match applicant.link.as_ref().map(|link| link.nat) {
        Some(Nat::Assume) => true,
        Some(Nat::Detect) if is_translated => {
            !matches!(tokio::time::timeout(CALL_MAX, answers(applicant)).await, Ok(Ok(true)))
        }
        Some(Nat::Detect) | None => false,
    }
}

async fn answers(applicant: &Applicant) -> std::io::Result<bool> {
    let mut shown = vec![0; applicant.public_key.len()];
    TcpStream::connect(applicant.address).await?.read_exact(&mut shown).await?;
    Ok(shown == applicant.public_key.as_bytes())
}
