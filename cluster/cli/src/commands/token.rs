//! `token` and `cluster token`: tokens for users of the API, and for nodes that join.

use std::time::Duration;

use blixard_api::cluster::{CreateToken, TokenView};
use blixard_api::rights::{Rights, Role};
use blixard_api::{ProjectName, endpoint};
use clap::{Subcommand, ValueEnum};

use crate::error::{CliError, code};
use crate::output::Table;
use crate::output::results::{created, list};
use crate::remote::context::Context;
use crate::units::{self, milliseconds, now_ms, show_age};

/// API path of tokens for users.
const API_TOKENS: &str = "tokens";
/// API path of tokens for nodes.
const JOIN_TOKENS: &str = "join-tokens";

/// `token …`
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token for the API over TLS (https://…)
    ///
    /// It needs --role or --project. A token with all rights also needs --ttl.
    Create {
        /// Name
        name: String,
        /// How long it is valid, or never for no expiry [default, with limited rights: never]
        #[arg(long, value_name = "TIME", value_parser = parse_lifetime)]
        ttl: Option<Lifetime>,
        /// Limit the token to this project, without rights over the cluster as a whole; can be repeated
        ///
        /// The holder also sees images and kernels, but cannot change them or see anything else of the
        /// cluster, whatever the role. Without this option the token is valid for all projects.
        // Replaces the global option `--project`, because it has the same id.
        #[arg(id = "project", short, long, value_name = "NAME")]
        projects: Vec<ProjectName>,
        /// What the holder may do [default, with --project: operator]
        #[arg(long, value_enum, value_name = "ROLE")]
        role: Option<TokenRole>,
        /// Revoke the token with this name, if there is one
        #[arg(long)]
        replace: bool,
    },
    /// List tokens
    Ls,
    /// Make tokens valid again that a restore of the cluster has suspended
    Resume {
        /// Names of tokens that were not revoked after the backup
        #[arg(required = true, value_name = "TOKEN")]
        names: Vec<String>,
    },
    /// Revoke tokens
    Rm {
        /// Names
        #[arg(required = true, value_name = "TOKEN")]
        names: Vec<String>,
    },
}

/// How long a token is valid. `None`: until it is revoked.
#[derive(Debug, Clone, Copy)]
pub struct Lifetime(Option<Duration>);

fn parse_lifetime(text: &str) -> Result<Lifetime, String> {
    if text == "never" {
        return Ok(Lifetime(None));
    }
    units::parse_duration(text).map(|time| Lifetime(Some(time))).map_err(|why| format!("{why}, or never"))
}

/// What the holder of a token may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum TokenRole {
    /// Read everything, including logs and the environment of VMs
    Viewer,
    /// Also create, change, use and remove VMs
    User,
    /// With --project the same as user; without it everything, including changes to the cluster
    Operator,
    /// With --project also change its policies and read its audit log; without it everything
    Admin,
}

impl From<TokenRole> for Role {
    fn from(role: TokenRole) -> Self {
        match role {
            TokenRole::Viewer => Self::Viewer,
            TokenRole::User => Self::User,
            TokenRole::Operator => Self::Operator,
            TokenRole::Admin => Self::Admin,
        }
    }
}

/// `cluster token …`
#[derive(Debug, Subcommand)]
pub enum JoinTokenCommand {
    /// Create a token that lets one node join
    Create {
        /// How long it is valid, at most 7 days
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = units::parse_duration)]
        ttl: Duration,
    },
    /// List unused tokens
    Ls,
    /// Revoke tokens
    Rm {
        /// Names as `ls` shows them
        #[arg(required = true, value_name = "TOKEN")]
        names: Vec<String>,
    },
}

/// `cluster token`.
pub async fn join_token(context: &Context, command: JoinTokenCommand) -> Result<u8, CliError> {
    match command {
        JoinTokenCommand::Create { ttl } => {
            let wanted = CreateToken { ttl_ms: Some(milliseconds(ttl)), ..CreateToken::default() };
            show_new(context, &context.client.create_token(JOIN_TOKENS, &wanted).await?)
        }
        JoinTokenCommand::Ls => list_tokens(context, JOIN_TOKENS).await,
        JoinTokenCommand::Rm { names } => remove_tokens(context, JOIN_TOKENS, &names).await,
    }
}

/// `token`.
pub async fn token(context: &Context, command: TokenCommand) -> Result<u8, CliError> {
    match command {
        TokenCommand::Create { name, ttl, projects, role, replace } => {
            let wanted = request(&name, ttl, projects, role)?;
            if !replace {
                check_name_is_free(context, &name).await?;
            }
            show_new(context, &context.client.create_token(API_TOKENS, &wanted).await?)
        }
        TokenCommand::Ls => list_tokens(context, API_TOKENS).await,
        TokenCommand::Resume { names } => {
            for name in &names {
                context.client.call(endpoint::ResumeToken.at([name])).await?;
                context.output.line(name)?;
            }
            Ok(0)
        }
        TokenCommand::Rm { names } => remove_tokens(context, API_TOKENS, &names).await,
    }
}

/// The API replaces a token of the same name, which locks its holder out.
async fn check_name_is_free(context: &Context, name: &str) -> Result<(), CliError> {
    let is_taken =
        |token: &TokenView| token.name == name && token.expires_at_ms.is_none_or(|end| end > now_ms());
    if context.client.list_tokens(API_TOKENS).await?.items.iter().any(is_taken) {
        return Err(CliError::Vm {
            message: format!("the token {name:?} already exists"),
            suggestion: "choose another name, or add --replace to revoke that token".into(),
            code: code::CONFLICT,
        });
    }
    Ok(())
}

/// All rights, and their unlimited time, are given only to those who name them.
fn request(
    name: &str,
    ttl: Option<Lifetime>,
    projects: Vec<ProjectName>,
    role: Option<TokenRole>,
) -> Result<CreateToken, CliError> {
    if role.is_none() && projects.is_empty() {
        return Err(CliError::Usage {
            message: "a token needs --role or --project".into(),
            suggestion: format!(
                "blixard token create {name} --role user --project PROJECT; for all rights: --role admin --ttl 30d"
            ),
        });
    }
    let wanted = CreateToken {
        name: Some(name.to_owned()),
        ttl_ms: ttl.and_then(|Lifetime(time)| time).map(milliseconds),
        rights: Rights { role: role.unwrap_or(TokenRole::Operator).into(), projects },
        allow_unlimited: false,
    };
    if wanted.is_unlimited() && ttl.is_none() {
        return Err(CliError::Usage {
            message: "this token would have all rights, so it needs --ttl".into(),
            suggestion: "add --ttl 30d or --ttl never, or limit it with --project".into(),
        });
    }
    Ok(CreateToken { allow_unlimited: wanted.is_unlimited(), ..wanted })
}

/// Prints only the token to standard output, so that scripts can use it.
fn show_new(context: &Context, token: &TokenView) -> Result<u8, CliError> {
    created(context.output, token, token.token.as_deref().unwrap_or_default())
}

async fn list_tokens(context: &Context, kind: &str) -> Result<u8, CliError> {
    let tokens = context.client.list_tokens(kind).await?.items;
    let table = |_| table(&tokens, kind == API_TOKENS, now_ms());
    list(context.output, &tokens, |token| token.name.clone(), table)?;
    Ok(0)
}

/// Only tokens for users have rights.
fn table(tokens: &[TokenView], with_rights: bool, now_ms: u64) -> String {
    let mut head = vec!["NAME", "AGE", "ENDS IN"];
    head.extend(["RIGHTS", "LAST USED"].into_iter().filter(|_| with_rights));
    let mut table = Table::new(&head);
    for token in tokens {
        let left = |end: u64| end.checked_sub(now_ms).filter(|left| *left > 0);
        let ends = token.expires_at_ms.map(|end| left(end).map_or_else(|| "expired".into(), show_age));
        let ends = if token.suspended { Some("suspended".into()) } else { ends };
        let age = show_age(now_ms.saturating_sub(token.created_at_ms));
        let mut row = vec![token.name.clone(), age, ends.unwrap_or_else(|| "never".into())];
        row.extend(with_rights.then(|| token.rights.to_string()));
        let used = token.last_used_ms.map(|at_ms| format!("{} ago", show_age(now_ms.saturating_sub(at_ms))));
        row.extend(with_rights.then(|| used.unwrap_or_else(|| "-".into())));
        table.row(row);
    }
    table.render()
}

async fn remove_tokens(context: &Context, kind: &str, names: &[String]) -> Result<u8, CliError> {
    for name in names {
        context.client.delete_token(kind, name).await?;
        context.output.line(name)?;
    }
    Ok(0)
}
