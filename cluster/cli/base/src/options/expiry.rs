//! The time to live and the annotations of a VM, for `run`, `create`, `update` and `fork`.

use std::collections::BTreeMap;

use blixard_api::expiry::{Expiry, ExpiryAction, RenewVm};
use blixard_manifest::syntax::limits::Limit;
use clap::{Args, ValueEnum};

use crate::error::CliError;
use crate::units;

/// When a VM expires, and what happens then.
#[derive(Debug, Args)]
pub struct ExpiryOptions {
    /// Remove the VM after this time from now, or `never` [new VMs: never]
    ///
    /// A second to a year is allowed, and 0 means `never`. `blixard update --ttl` renews the time. A
    /// suspended VM does not expire, and gets the whole time again when it is resumed.
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    pub ttl: Option<Limit>,
    /// What happens when the time of --ttl has ended [new VMs: remove]
    #[arg(long, value_enum, value_name = "ACTION")]
    pub on_expiry: Option<OnExpiry>,
}

/// The values of `--on-expiry`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OnExpiry {
    /// Remove the VM and its disk; named volumes stay
    Remove,
    /// Suspend the VM
    Suspend,
}

impl ExpiryOptions {
    /// The renewal that the options ask for, if any.
    pub fn renewal(&self) -> Option<RenewVm> {
        let action = self.on_expiry.map(|action| match action {
            OnExpiry::Remove => ExpiryAction::Remove,
            OnExpiry::Suspend => ExpiryAction::Suspend,
        });
        let ttl_ms = self.ttl.map(|Limit(ms)| ms.unwrap_or(0));
        (ttl_ms.is_some() || action.is_some()).then_some(RenewVm { ttl_ms, action, extend_only: false })
    }

    /// The expiry that a VM gets instead of `present`.
    ///
    /// # Errors
    /// There is an action, but no time.
    pub fn applied_to(&self, present: Option<Expiry>) -> Result<Option<Expiry>, CliError> {
        let expiry = self.renewal().unwrap_or_default().applied_to(present);
        if expiry.is_none() && self.on_expiry.is_some() {
            return Err(CliError::Usage {
                message: "--on-expiry needs a time to live".into(),
                suggestion: "add one, for example --ttl 10m".into(),
            });
        }
        Ok(expiry)
    }
}

fn parse_ttl(text: &str) -> Result<Limit, String> {
    if matches!(text, "never" | "off" | "none" | "0" | "0s") {
        return Ok(Limit(None));
    }
    let time = units::parse_duration(text).map_err(|why| format!("{why}, or never"))?;
    Ok(Limit(Some(units::milliseconds(time))))
}

/// Changes of annotations.
#[derive(Debug, Args)]
pub struct AnnotationOptions {
    /// Text to keep with the VM, for other tools; KEY- removes it
    ///
    /// Keys and values may have 64 KiB together. `blixard inspect` shows them, and the guest does not see
    /// them. A bare KEY has an empty value. A change needs no restart. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    pub annotation: Vec<String>,
}

impl AnnotationOptions {
    /// Makes the changes.
    pub fn change(&self, annotations: &mut BTreeMap<String, String>) {
        for text in &self.annotation {
            match (text.split_once('='), text.strip_suffix('-')) {
                (Some((key, value)), _) => annotations.insert(key.into(), value.into()),
                (None, Some(key)) => annotations.remove(key),
                (None, None) => annotations.insert(text.clone(), String::new()),
            };
        }
    }
}
