//! `policy`: rules that permit or forbid more than the roles do.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use blixard_api::ProjectStr;
use blixard_api::policy::{Draft, PolicyView, PutPolicy, TEXT_BYTES_MAX, TestPolicies};
use blixard_text::Text;
use clap::Subcommand;

use crate::error::{CliError, code};
use crate::output::Table;
use crate::output::results::{created, list};
use crate::remote::context::Context;
use crate::units::{now_ms, show_age};

/// `policy …`
#[derive(Debug, Subcommand)]
pub enum PolicyCommand {
    /// Store a Cedar policy for the cluster, or with -p for a project; it replaces one with the same name
    Put {
        /// The file, or - for standard input
        file: PathBuf,
        /// Name of the policy [default: that of the file, without its extension]
        #[arg(long)]
        name: Option<String>,
    },
    /// List policies
    Ls,
    /// Print a policy
    Show {
        /// Name
        #[arg(value_name = "POLICY")]
        name: String,
    },
    /// Remove policies
    Rm {
        /// Names
        #[arg(required = true, value_name = "POLICY")]
        names: Vec<String>,
    },
    /// Show whether a token may do something, and which policy decides; exits with 7 if it may not
    Test {
        /// Name of the token
        #[arg(value_name = "TOKEN")]
        holder: String,
        /// Such as vm:exec
        action: String,
        /// PROJECT/NAME or PROJECT; none for the cluster
        resource: Option<String>,
        /// Decide as if this policy had been stored
        #[arg(long, value_name = "FILE")]
        with: Option<PathBuf>,
        /// Address from which the request would come
        ///
        /// By default the request has no address.
        #[arg(long, value_name = "IP")]
        from: Option<IpAddr>,
    },
}

/// `policy`. Without a project it is about the policies of the cluster.
pub async fn policy(
    context: &Context,
    project: Option<&ProjectStr>,
    command: PolicyCommand,
) -> Result<u8, CliError> {
    let (client, output) = (&context.client, context.output);
    match command {
        PolicyCommand::Put { file, name } => {
            let Draft { name, text } = read(&file, name)?;
            return created(
                context.output,
                &client.put_policy(project, &name, &PutPolicy { text }).await?,
                &name,
            );
        }
        PolicyCommand::Ls => {
            let policies = client.list_policies(project).await?.items;
            list(context.output, &policies, |policy| policy.name.clone(), |_| table(&policies))?;
        }
        PolicyCommand::Show { name } => {
            let policy = client.policy(project, &name).await?;
            if output.structured() {
                output.value(&policy)?;
            } else {
                policy.text.lines().try_for_each(|line| output.line(&line.replace('\t', "    ")))?;
            }
        }
        PolicyCommand::Rm { names } => {
            for name in names {
                client.delete_policy(project, &name).await?;
                output.line(&name)?;
            }
        }
        PolicyCommand::Test { holder, action, resource, with, from } => {
            let name = |file: &Path| (file == Path::new("-")).then(|| "draft".to_owned());
            let draft = with.map(|file| read(&file, name(&file))).transpose()?;
            let resource = resource.unwrap_or_default();
            let test = TestPolicies { token: holder, action, resource, address: from, draft };
            let verdict = client.test_policies(project, &test).await?;
            if output.structured() {
                output.value(&verdict)?;
            } else {
                output.line(&verdict.message)?;
            }
            return Ok(if verdict.permitted { 0 } else { code::DENIED });
        }
    }
    Ok(0)
}

fn read(file: &Path, name: Option<String>) -> Result<Draft, CliError> {
    let is_input = file == Path::new("-");
    let own = || (!is_input).then_some(file.file_stem()?.to_str()?.to_owned());
    let name = name.or_else(own).ok_or_else(|| CliError::Usage {
        message: "the policy needs a name".into(),
        suggestion: "add --name NAME".into(),
    })?;
    let cannot = |error| CliError::local(format!("cannot read {}", file.display()), error);
    let text = blixard_text::read_argument(file, 1).and_then(Text::intact).map_err(cannot)?;
    if text.len() > TEXT_BYTES_MAX {
        return Err(CliError::Usage {
            message: format!("a policy can have at most {TEXT_BYTES_MAX} bytes"),
            suggestion: "split it into several policies".into(),
        });
    }
    Ok(Draft { name, text })
}

fn table(policies: &[PolicyView]) -> String {
    let (mut table, now_ms) = (Table::new(&["NAME", "APPLIES TO", "AGE"]), now_ms());
    for policy in policies {
        let scope =
            policy.project.as_ref().map_or_else(|| "cluster".into(), |name| format!("project {name}"));
        let age = policy.changed_at_ms.map(|at_ms| show_age(now_ms.saturating_sub(at_ms)));
        table.row(vec![policy.name.clone(), scope, age.unwrap_or_else(|| "built in".into())]);
    }
    table.render()
}
