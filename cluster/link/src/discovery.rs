//! Tells callers from which address their packets come (QUIC address discovery). A host behind NAT needs that
//! to punch a hole. The server of `iroh-relay` would accept any number of callers, and keep them for ever.

use std::net::SocketAddr;
use std::sync::Arc;

use iroh_relay::quic::ALPN_QUIC_ADDR_DISC;
use noq::crypto::rustls::QuicServerConfig;
use noq::{Endpoint, ServerConfig, TransportConfig};

use crate::strangers::{self, Strangers};

pub fn listen(at: SocketAddr, mut tls: rustls::ServerConfig) -> anyhow::Result<Endpoint> {
    tls.alpn_protocols = vec![ALPN_QUIC_ADDR_DISC.to_vec()];
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_uni_streams(0_u8.into())
        .max_concurrent_bidi_streams(0_u8.into())
        .datagram_receive_buffer_size(None)
        .send_observed_address_reports(true);
    let mut config = ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls)?));
    config.transport_config(Arc::new(transport));
    Ok(Endpoint::server(config, at)?)
}

pub async fn serve(endpoint: Endpoint) {
    let strangers = Strangers::default();
    while let Some(incoming) = endpoint.accept().await {
        // A forged sender cannot answer a retry, so it takes nobody's place.
        if !incoming.remote_address_validated() {
            incoming.retry().ok();
        } else if let Some(visit) = strangers.admit(incoming.remote_address().ip()) {
            // QUIC reports the address by itself.
            let stay = async move {
                if let Ok(connection) = incoming.await {
                    connection.closed().await;
                }
                drop(visit);
            };
            tokio::spawn(tokio::time::timeout(strangers::TIME_MAX, stay));
        }
    }
}
