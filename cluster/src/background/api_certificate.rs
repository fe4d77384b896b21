//! Keeps the certificate for clients such as curl up to date: issues it with the cluster's authority, or
//! reads the operator's files again.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::auth::api_certificate;
use crate::auth::authority::{NODE_VALID, RENEW_BEFORE, certify_api};
use crate::auth::sealing;
use crate::auth::tls::Tls;
use crate::clock;
use crate::errors::chain;
use crate::operations::Shared;
use crate::tls_settings::Settings;

/// Time between two rounds.
const LOOK: Duration = Duration::from_secs(2);

/// The task.
pub struct Issuer {
    api: Shared,
    tls: Tls,
    settings: Settings,
    names: Vec<String>,
    /// What the files contained last.
    read: Option<(String, String)>,
    /// Digest of the authority that has signed last, and when, in milliseconds of Unix time.
    issued: Option<(String, u64)>,
}

impl Issuer {
    /// Provides the first certificate. A node that has just joined has none until it has the authority's
    /// key.
    ///
    /// # Errors
    /// Why the settings cannot be used.
    pub async fn begin(api: Shared, tls: Tls, settings: Settings) -> Result<Self, String> {
        let names = settings.names_of(&api.node_name, tls.identity().address.ip());
        let mut issuer = Self { api, tls, settings, names, read: None, issued: None };
        match issuer.renew().await {
            Err(reason) if issuer.settings.certificate.is_some() => Err(reason),
            _ => Ok(issuer),
        }
    }

    /// Runs until `stop`.
    pub async fn run(mut self, stop: CancellationToken) {
        let rounds = async {
            let mut known = None;
            loop {
                tokio::time::sleep(LOOK).await;
                let problem = self.renew().await.err();
                if let Some(reason) = problem.as_ref().filter(|_| problem != known) {
                    tracing::warn!(
                        "cannot renew the certificate for clients, so the present one stays: {reason}"
                    );
                }
                known = problem;
            }
        };
        stop.run_until_cancelled(rounds).await;
    }

    async fn renew(&mut self) -> Result<(), String> {
        let Some((certificate, key)) = self.settings.certificate.clone().zip(self.settings.key.clone())
        else {
            return self.issue();
        };
        let read = tokio::task::spawn_blocking(move || api_certificate::read(&certificate, &key)).await;
        let read = read.map_err(|error| chain(&error))?.map_err(|error| chain(&error))?;
        if self.read.as_ref() != Some(&read) {
            self.tls.for_api().replace(&read.0, &read.1)?;
            self.read = Some(read);
        }
        Ok(())
    }

    fn issue(&mut self) -> Result<(), String> {
        let Some(trust) = self.api.consensus.replica().state().trust().cloned() else { return Ok(()) };
        let (Some(signer), now_ms) = (trust.signer(), clock::now_ms()) else { return Ok(()) };
        let is_fresh = |at_ms: u64| {
            now_ms
                .checked_sub(at_ms)
                .is_some_and(|age| Duration::from_millis(age) + RENEW_BEFORE < NODE_VALID)
        };
        if self.issued.as_ref().is_some_and(|(by, at_ms)| *by == signer.sha256 && is_fresh(*at_ms)) {
            return Ok(());
        }
        let trust = sealing::opened(&trust, &self.api.folder);
        let (certificate, key) = certify_api(&trust, &self.names, now_ms).map_err(|error| chain(&error))?;
        self.tls.for_api().replace(&certificate, &key)?;
        self.issued = Some((signer.sha256.clone(), now_ms));
        Ok(())
    }
}
