//! `context`: names for the clusters that this user works with.

use blixard_api::client::Host;
use blixard_api::token::ApiToken;
use blixard_api::volume::check_volume_name;
use blixard_api::{ProjectName, ProjectStr, endpoint};
use blixard_text::Text;
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::error::{CliError, code};
use crate::local::contexts::{Contexts, DEFAULT, Saved};
use crate::output::results::{change_some, created, inspect_each, list};
use crate::output::{Output, Table};
use crate::remote::choice::{Choice, Wishes};

/// `context …`
#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// Save the address, the token and the project of a cluster under a name
    ///
    /// They are those of `--host`, `--token` and `--project`, or of their variables.
    Add(AddOptions),
    /// Send later commands to this cluster; `default` is the node of this host
    Use {
        /// Name
        name: String,
    },
    /// List contexts; `*` marks the one that commands use
    #[command(visible_alias = "list")]
    Ls,
    /// Print the name of the context that commands use
    Show,
    /// Show all details of contexts as a JSON array, without their tokens
    Inspect {
        /// Names [default: the one that commands use]
        #[arg(value_name = "CONTEXT")]
        names: Vec<String>,
    },
    /// Forget contexts; their clusters and tokens stay as they are
    #[command(visible_alias = "remove")]
    Rm {
        /// Also the current one; commands then go to the node of this host
        #[arg(short, long)]
        force: bool,
        /// Names
        #[arg(required = true, value_name = "CONTEXT")]
        names: Vec<String>,
    },
}

/// Options of `context add`.
#[derive(Debug, Args)]
pub struct AddOptions {
    /// Name
    name: String,
    /// Read the token from standard input
    #[arg(long)]
    token_stdin: bool,
    /// Replace a context with this name, for example to give it a new token
    #[arg(long)]
    replace: bool,
    /// Make it the current context
    #[arg(long = "use")]
    is_current: bool,
    /// Do not ask the cluster whether it accepts the token
    #[arg(long)]
    no_check: bool,
}

/// A context without its secret.
#[derive(Serialize)]
struct View {
    name: String,
    current: bool,
    host: String,
    /// The id of the cluster that its token is for.
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    project: Option<ProjectName>,
}

/// `context`.
pub async fn context(wishes: &Wishes, output: Output, command: ContextCommand) -> Result<u8, CliError> {
    match command {
        ContextCommand::Add(options) => add(wishes, output, options).await,
        ContextCommand::Use { name } => {
            Contexts::change(|contexts| {
                contexts.get(&name)?;
                contexts.current = Some(name.clone()).filter(|name| name != DEFAULT);
                Ok(())
            })?;
            show_changed(wishes, output, &name, true)
        }
        ContextCommand::Ls => {
            let contexts = Contexts::read()?;
            let views = contexts.names().map(|name| view(wishes, &contexts, name));
            let views = views.collect::<Result<Vec<_>, _>>()?;
            list(output, &views, |view| view.name.clone(), |_| table(&views))?;
            warn_of_address(wishes, output);
            Ok(0)
        }
        ContextCommand::Show => {
            let view = in_use(wishes)?;
            created(output, &view, &view.name)
        }
        ContextCommand::Inspect { names } if names.is_empty() => output.value(&[in_use(wishes)?]).map(|()| 0),
        ContextCommand::Inspect { names } => {
            let contexts = Contexts::read()?;
            inspect_each(output, &names, async |name| view(wishes, &contexts, &name)).await
        }
        ContextCommand::Rm { force, names } => {
            change_some(1, output, &names, async |name| {
                Contexts::change(|contexts| remove(contexts, &name, force)).map(|()| name)
            })
            .await
        }
    }
}

async fn add(wishes: &Wishes, output: Output, options: AddOptions) -> Result<u8, CliError> {
    let name = options.name.as_str();
    check_volume_name(name)
        .map_err(|form| usage(format!("the name of a context {form}"), "choose another"))?;
    check_not_default(name)?;
    let check_free = |contexts: &Contexts| {
        if options.replace || !contexts.added.contains_key(name) {
            return Ok(());
        }
        Err(CliError::Vm {
            message: format!("the context {name:?} exists already"),
            suggestion: "add --replace, or choose another name".into(),
            code: code::CONFLICT,
        })
    };
    check_free(&Contexts::read()?)?;
    let choice = new_context(wishes, options.token_stdin)?;
    let client = choice.open(output)?.client;
    if !options.no_check {
        client.call(endpoint::GetVersion.at([])).await.inspect_err(|_| {
            if !output.structured() {
                output.note("The context is not saved. --no-check saves it without an answer.");
            }
        })?;
    }
    Contexts::change(|contexts| {
        check_free(contexts)?;
        contexts.added.insert(name.to_owned(), choice.saved);
        if options.is_current {
            contexts.current = Some(name.to_owned());
        }
        Ok(())
    })?;
    show_changed(wishes, output, name, options.is_current)
}

/// What `add` saves. It never takes anything from another context.
fn new_context(wishes: &Wishes, reads_token: bool) -> Result<Choice, CliError> {
    let example = "blixard context add NAME --host https://HOST:7440 --token-stdin < FILE";
    let host =
        wishes.address().ok_or_else(|| usage("a context needs the address of a node".into(), example))?;
    let mut choice = wishes.applied(None, Saved { host: host.into(), ..Saved::default() });
    if reads_token {
        let read = blixard_text::read(std::io::stdin(), 1).and_then(Text::intact);
        let text =
            read.map_err(|error| CliError::local("cannot read the token from standard input", error))?;
        choice.saved.token = Some(text);
    }
    choice.saved.token = choice.saved.token.map(|text| text.trim().to_owned());
    if !matches!(host.parse(), Ok(Host::Https(..))) {
        if reads_token || wishes.options.token.is_some() {
            return Err(usage("a token is only sent to an address with https://".into(), example));
        }
        choice.saved.token = None;
    }
    choice.saved.project = choice.named_project().map(ProjectStr::to_owned);
    if let Some(Err(form)) = choice.named_project().map(|project| blixard_api::check_name(project, false)) {
        return Err(usage(format!("the name of a project {form}"), "correct --project or BLIXARD_PROJECT"));
    }
    Ok(choice)
}

fn remove(contexts: &mut Contexts, name: &str, force: bool) -> Result<(), CliError> {
    check_not_default(name)?;
    contexts.get(name)?;
    if contexts.current.take_if(|current| current == name).is_some() && !force {
        return Err(CliError::Vm {
            message: format!("{name:?} is the current context, so commands would go to another cluster"),
            suggestion: "blixard context use OTHER, or add --force".into(),
            code: code::CONFLICT,
        });
    }
    contexts.added.remove(name);
    Ok(())
}

fn check_not_default(name: &str) -> Result<(), CliError> {
    if name != DEFAULT {
        return Ok(());
    }
    Err(usage(format!("the context {DEFAULT:?} always stands for the node of this host"), "name another one"))
}

fn usage(message: String, suggestion: &str) -> CliError {
    CliError::Usage { message, suggestion: suggestion.into() }
}

/// Prints a context, and warns if it should be the one in use but is not.
fn show_changed(wishes: &Wishes, output: Output, name: &str, is_current: bool) -> Result<u8, CliError> {
    let variables = &wishes.variables;
    let other = variables.context.as_ref().filter(|other| *other != name).map(|_| "BLIXARD_CONTEXT");
    if let Some(variable) = variables.host.as_ref().map(|_| "BLIXARD_HOST").or(other).filter(|_| is_current) {
        output.note(&format!("Warning: {variable} comes before the current context: unset {variable}"));
    }
    created(output, &view(wishes, &Contexts::read()?, name)?, name)
}

fn warn_of_address(wishes: &Wishes, output: Output) {
    if wishes.address().is_some() && !output.structured() && !output.quiet {
        output.note("Commands use no context, because BLIXARD_HOST or --host names a node.");
    }
}

fn in_use(wishes: &Wishes) -> Result<View, CliError> {
    let Some(name) = wishes.choose(Contexts::read)?.name else {
        return Err(CliError::Vm {
            message: "commands use no context, because BLIXARD_HOST or --host names a node".into(),
            suggestion: "unset BLIXARD_HOST".into(),
            code: code::NOT_FOUND,
        });
    };
    view(wishes, &Contexts::read()?, &name)
}

fn view(wishes: &Wishes, contexts: &Contexts, name: &str) -> Result<View, CliError> {
    let Saved { host, token, project, .. } = contexts.get(name)?;
    let cluster = token.and_then(|text| text.parse::<ApiToken>().ok()).map(|token| token.0.cluster);
    let current = wishes.address().is_none() && wishes.context_in(contexts) == name;
    Ok(View { name: name.to_owned(), current, host, cluster, project })
}

fn table(views: &[View]) -> String {
    let mut table = Table::new(&["NAME", "CURRENT", "HOST", "PROJECT", "CLUSTER"]);
    for View { name, current, host, cluster, project } in views {
        let mark = if *current { "*" } else { "" };
        let project = project.as_deref().unwrap_or_default().to_string();
        let cluster = cluster.clone().unwrap_or_default();
        table.row(vec![name.clone(), mark.into(), host.clone(), project, cluster]);
    }
    table.render()
}
