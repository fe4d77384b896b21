//! Who has sent a request to the control API.

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use blixard_api::rights::Rights;
use blixard_api::token::ApiToken;
use blixard_api::{Client, ProjectName, ProjectStr};

use crate::error::Error;
use crate::gateway::Shared;
use crate::places;

/// Older SDKs accept only keys that begin with this.
const KEY_PREFIX: &str = "e2b_";

/// The holder of an API key. The node checks the key again at each call.
#[derive(Clone)]
pub struct Caller {
    /// A client with the caller's rights.
    pub client: Client,
    pub project: ProjectName,
    pub token: ApiToken,
    pub gateway: Shared,
}

impl FromRequestParts<Shared> for Caller {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, gateway: &Shared) -> Result<Self, Error> {
        let text = |name: &str| parts.headers.get(name)?.to_str().ok();
        let key = text("x-api-key").or_else(|| text(header::AUTHORIZATION.as_str())?.strip_prefix("Bearer "));
        let token = key.and_then(token_in).ok_or_else(|| {
            Error::unauthenticated("set E2B_API_KEY to a Blixard token, as `blixard token create` prints it")
        })?;
        let client = gateway.client(&token);
        let holder = gateway.holders.of(&token, &client).await?;
        let project = project_of(&holder.rights, &gateway.settings.project)?;
        places::admit(&parts.extensions, &holder)?;
        Ok(Self { client, project, token, gateway: gateway.clone() })
    }
}

/// Reads a token, or `e2b_` followed by the text of a token in hexadecimal.
pub fn token_in(key: &str) -> Option<ApiToken> {
    let Some(digits) = key.strip_prefix(KEY_PREFIX) else { return key.parse().ok() };
    let mut text = vec![0; digits.len() / 2];
    str::from_utf8(base16ct::mixed::decode(digits, &mut text).ok()?).ok()?.parse().ok()
}

fn project_of(rights: &[Rights], default: &ProjectStr) -> Result<ProjectName, Error> {
    let named: Vec<&ProjectStr> =
        rights.iter().flat_map(|rights| &rights.projects).map(ProjectName::borrowed).collect();
    match named.as_slice() {
        [only] => Ok((*only).to_owned()),
        several if several.is_empty() || several.contains(&default) => Ok(default.to_owned()),
        _ => Err(Error::new(
            StatusCode::FORBIDDEN,
            format!("this token is for several projects, but not for {default}; use a token for one project"),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_project_is_the_only_one_of_the_token_or_the_default() {
        let project = |names: &[&str]| {
            let projects = names.iter().map(|&name| name.into()).collect();
            project_of(&[Rights { projects, ..Rights::default() }], "usual".into()).ok()
        };
        assert_eq!(project(&["web"]), Some("web".into()));
        assert_eq!(project(&[]), Some("usual".into()));
        assert_eq!(project(&["web", "usual"]), Some("usual".into()));
        assert_eq!(project(&["web", "shop"]), None);
    }
}
