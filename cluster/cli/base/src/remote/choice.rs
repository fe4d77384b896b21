//! Chooses the cluster, the token and the project of a command from its options, variables and contexts.

use blixard_api::client::{ClientError, Host};
use blixard_api::token::{ApiToken, NotAToken};
use blixard_api::{Client, DEFAULT_PROJECT, ProjectName, ProjectStr};

use super::context::Context;
use crate::error::CliError;
use crate::local::contexts::{Contexts, DEFAULT, Saved};
use crate::options::global::Global;
use crate::output::{Output, progress};

/// What the options of a command say, or its variables.
#[derive(Clone, Default)]
pub struct Given {
    pub host: Option<String>,
    pub context: Option<String>,
    pub token: Option<String>,
    pub project: Option<ProjectName>,
}

/// The options and the variables of a command.
#[derive(Clone, Default)]
pub struct Wishes {
    pub options: Given,
    pub variables: Given,
}

/// Where the requests of a command go.
pub struct Choice {
    /// Name of the context. Absent if the user has given an address.
    pub name: Option<String>,
    /// Address, token and project.
    pub saved: Saved,
}

impl Wishes {
    /// Those of this process.
    pub fn of(global: &Global) -> Self {
        let variable = |name| std::env::var_os(name).map(|value| value.to_string_lossy().into_owned());
        let Global { host, context, token, project, .. } = global.clone();
        let variables = Given {
            host: variable("BLIXARD_HOST"),
            context: variable("BLIXARD_CONTEXT").filter(|name| !name.is_empty()),
            token: variable("BLIXARD_TOKEN"),
            project: variable("BLIXARD_PROJECT").map(ProjectName::from),
        };
        Self { options: Given { host, context, token, project }, variables }
    }

    /// The address that takes the place of all contexts. A script that sets `BLIXARD_HOST` must not
    /// depend on the user's current context, so only `--context` comes before it.
    pub fn address(&self) -> Option<&str> {
        let variable = self.variables.host.as_deref().filter(|_| self.options.context.is_none());
        self.options.host.as_deref().or(variable)
    }

    /// The name of the context that counts without an address.
    pub fn context_in<'a>(&'a self, contexts: &'a Contexts) -> &'a str {
        let named = self.options.context.as_deref().or(self.variables.context.as_deref());
        named.or(contexts.current.as_deref()).unwrap_or(DEFAULT)
    }

    /// Chooses the cluster. The file of contexts is read only if it can matter.
    pub fn choose(&self, read: impl FnOnce() -> Result<Contexts, CliError>) -> Result<Choice, CliError> {
        if self.options.host.is_some() && self.options.context.is_some() {
            return Err(CliError::Usage {
                message: "--host and --context both name a cluster".into(),
                suggestion: "leave out one of them".into(),
            });
        }
        if let Some(host) = self.address() {
            return Ok(self.applied(None, Saved { host: host.into(), ..Saved::default() }));
        }
        let contexts = read()?;
        let name = self.context_in(&contexts);
        Ok(self.applied(Some(name), contexts.get(name)?))
    }

    /// A context with what options and variables change in it. A token in the environment usually belongs to
    /// another cluster, so it does not replace that of a context.
    pub fn applied(&self, name: Option<&str>, saved: Saved) -> Choice {
        let Self { options, variables } = self.clone();
        let token = options.token.or(saved.token).or(variables.token);
        let project = options.project.or(variables.project).or(saved.project);
        Choice { name: name.map(str::to_owned), saved: Saved { token, project, ..saved } }
    }
}

impl Choice {
    /// The project, if the user has named one. Without one, policies and the audit log are those of the whole
    /// cluster.
    pub fn named_project(&self) -> Option<&ProjectStr> {
        self.saved.project.as_deref().filter(|name| !name.is_empty())
    }

    /// What a command needs to make requests. A token names the authority of its cluster, and the client
    /// sends it only over TLS to a node with a certificate of that authority.
    pub fn open(&self, output: Output) -> Result<Context, CliError> {
        let mut host: Host = self.saved.host.parse().map_err(ClientError::from)?;
        if let Some(text) = self.saved.token.as_ref().filter(|_| matches!(host, Host::Https(..))) {
            let token: ApiToken = text.parse().map_err(|error: NotAToken| CliError::Usage {
                message: error.to_string(),
                suggestion: "blixard token create NAME --role ROLE, on a node".into(),
            })?;
            host = host.with_access(token.0);
        }
        let client = Client::new(host);
        let client =
            if output.progress() { client.reporting_steps(progress::show_node_step) } else { client };
        let project = self.saved.project.clone().unwrap_or_else(|| DEFAULT_PROJECT.into());
        Ok(Context { client, project, output })
    }

    /// Names the context in an error that its address or token has caused. The command line may not show it.
    pub fn explain(&self, error: CliError) -> CliError {
        let CliError::Client(cause) = &error else { return error };
        let is_its_fault = matches!(cause, ClientError::Connect { .. }) || cause.status() == Some(401);
        match self.name.as_deref().filter(|name| is_its_fault && *name != DEFAULT) {
            Some(name) => error.in_context(name),
            None => error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Words such as `host=h` are options, and `$host=h` variables. Returns host, token and project.
    fn chosen(words: &str) -> String {
        let mut wishes = Wishes::default();
        for (key, value) in words.split_whitespace().filter_map(|word| word.split_once('=')) {
            let given = if key.starts_with('$') { &mut wishes.variables } else { &mut wishes.options };
            *match key.trim_start_matches('$') {
                "host" => &mut given.host,
                "context" => &mut given.context,
                "token" => &mut given.token,
                _ => {
                    given.project = Some(value.into());
                    continue;
                }
            } = Some(value.into());
        }
        let file = r#"{"current": "a", "contexts": {
            "a": {"host": "at-a", "token": "of-a", "project": "in-a"}, "b": {"host": "at-b"}}}"#;
        match wishes.choose(|| Ok(serde_json::from_str(file).unwrap())) {
            Ok(Choice { saved, .. }) => {
                [Some(saved.host), saved.token, saved.project.map(ProjectName::into_string)]
                    .map(|it| it.unwrap_or("-".into()))
                    .join(" ")
            }
            Err(error) => format!("exit {}", error.code()),
        }
    }

    #[test]
    fn options_come_before_variables_and_those_before_the_current_context() {
        for (words, expected) in [
            ("", "at-a of-a in-a"),
            ("$context=b", "at-b - -"),
            ("$context=b context=a", "at-a of-a in-a"),
            ("$host=h $context=b", "h - -"),
            ("$host=h $token=t context=a", "at-a of-a in-a"),
            ("host=h $host=other $context=a", "h - -"),
            ("host=at-a $token=t $project=p", "at-a t p"),
            ("token=t project=p $project=other", "at-a t p"),
            ("context=b $token=t", "at-b t -"),
            ("context=default", "unix:///run/blixard/node.sock - -"),
            ("host=h context=a", "exit 2"),
            ("context=c", "exit 3"),
            ("context=", "exit 3"),
            ("$context=c", "exit 3"),
        ] {
            assert_eq!(chosen(words), expected, "{words}");
        }
    }
}
