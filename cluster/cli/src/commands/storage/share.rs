//! `share`: folders of a host that VMs can mount. `add` and `rm` change files of this host, because no
//! request to the cluster may open a host's folders.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_api::check_name;
use blixard_api::client::Host;
use blixard_api::share::{INSTALL_VIRTIOFSD, ShareList, ShareView};
use blixard_api::{ProjectStr, endpoint};
use blixard_vmm_api::share::{FOLDER, Share};
use clap::{Args, Subcommand};
use nix::unistd::{User, geteuid};

use crate::error::{CliError, code};
use crate::local::share_files;
use crate::output::results::{change_each, created, list};
use crate::output::{Table, printable};
use crate::remote::context::Context;
use crate::remote::poll;
use crate::remote::shares::shell_word;

/// How long the cluster may take to learn of a change.
const REPORT_TIME: Duration = Duration::from_secs(30);

/// `share …`
#[derive(Debug, Args)]
pub struct ShareOptions {
    /// The agent's setting `shares`, if it was changed
    #[arg(long, value_name = "DIR", env = "BLIXARD_AGENT_SHARES", default_value = FOLDER)]
    declarations: PathBuf,
    #[command(subcommand)]
    command: ShareCommand,
}

#[derive(Debug, Subcommand)]
enum ShareCommand {
    /// Offer a folder of this host, or change its offer; needs root
    ///
    /// All users of the project may then mount it and enter its VMs, also from other computers.
    Add(Offer),
    /// List the shares that the project may use
    #[command(visible_alias = "list")]
    Ls,
    /// Withdraw shares of this host; their files stay; needs root
    ///
    /// Running VMs keep a share until they stop, and cannot start again with it.
    #[command(visible_alias = "remove")]
    Rm {
        /// Names
        #[arg(required = true, value_name = "SHARE", value_parser = parse_name)]
        names: Vec<String>,
    },
}

#[derive(Debug, Args)]
struct Offer {
    /// Name [default: that of the folder]
    ///
    /// Give shares of several hosts one name only if they have the same files.
    #[arg(long, value_parser = parse_name)]
    name: Option<String>,
    /// Projects that may use it [default: the current project]
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', value_parser = parse_name)]
    projects: Vec<String>,
    /// Let all projects use it
    #[arg(long, conflicts_with = "projects")]
    all_projects: bool,
    /// User whose files guests can change: NAME or UID:GID [default: owner and group of the folder]
    #[arg(long, value_parser = parse_user)]
    user: Option<(u32, u32)>,
    /// Let no VM write to it
    #[arg(long)]
    read_only: bool,
    /// The folder
    path: PathBuf,
}

fn parse_name(text: &str) -> Result<String, String> {
    check_name(text, false).map(|()| text.to_owned())
}

fn parse_user(text: &str) -> Result<(u32, u32), String> {
    let numbers = text.split_once(':').and_then(|(uid, gid)| uid.parse().ok().zip(gid.parse().ok()));
    let named = || User::from_name(text).ok().flatten().map(|user| (user.uid.as_raw(), user.gid.as_raw()));
    numbers.or_else(named).ok_or_else(|| "a user in /etc/passwd, or UID:GID, is needed".into())
}

fn refusal(code: u8, message: impl Into<String>, suggestion: impl Into<String>) -> CliError {
    CliError::Vm { message: message.into(), suggestion: suggestion.into(), code }
}

/// `share`.
pub async fn share(context: &Context, options: ShareOptions) -> Result<u8, CliError> {
    let folder = options.declarations.as_path();
    match options.command {
        ShareCommand::Ls => {
            let shares = context.client.call(endpoint::ListShares.at([&context.project])).await?.items;
            list(context.output, &shares, |share| share.name.clone(), |_| table(&shares))?;
            Ok(0)
        }
        _ if !geteuid().is_root() => Err(refusal(
            code::DENIED,
            "only root changes the shares of a host",
            "repeat the command with sudo",
        )),
        ShareCommand::Add(offer) => add(context, folder, &offer).await,
        ShareCommand::Rm { names } => {
            change_each(context.output, &names, async |name: String| {
                remove(context, folder, &name).await.map(|()| name)
            })
            .await
        }
    }
}

impl Offer {
    fn share(&self, project: &str) -> Result<Share, CliError> {
        let unreadable = |error| CliError::local(format!("cannot share {}", self.path.display()), error);
        let real = self.path.canonicalize().map_err(unreadable)?;
        let data = real.metadata().map_err(unreadable)?;
        let is_kernels =
            real.parent().is_none() || ["/proc", "/sys", "/dev"].iter().any(|it| real.starts_with(it));
        let Some(path) = real.to_str().filter(|_| data.is_dir() && !is_kernels) else {
            let message =
                format!("{} is not a folder with ordinary files and a name in UTF-8", real.display());
            return Err(refusal(code::USAGE, message, "share the folder of your application"));
        };
        let (uid, gid) = self.user.unwrap_or((data.uid(), data.gid()));
        if !self.read_only && (uid == 0 || gid == 0) {
            let word = shell_word(path);
            return Err(refusal(
                code::CONFLICT,
                format!("guests never write as root or its group, so {word} needs another owner"),
                owner_advice(&word),
            ));
        }
        let projects = match self.projects.as_slice() {
            [] => vec![if self.all_projects { "*" } else { project }.to_owned()],
            named => named.to_vec(),
        };
        let name = self.name.clone().unwrap_or_else(|| default_name(&real));
        Ok(Share { name, path: path.to_owned(), uid, gid, projects, read_only: self.read_only })
    }
}

fn default_name(folder: &Path) -> String {
    let name = folder.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let words: Vec<&str> =
        name.split(|c: char| !c.is_ascii_alphanumeric()).filter(|it| !it.is_empty()).collect();
    parse_name(&words.join("-")).unwrap_or_else(|_| "share".into())
}

/// The list of a project that may use this share.
async fn list_with(context: &Context, share: &Share) -> Result<ShareList, CliError> {
    let other = share.projects.first().filter(|_| !share.admits(&context.project));
    let project = other.map_or(context.project.borrowed(), |name| ProjectStr::new(name));
    Ok(context.client.call(endpoint::ListShares.at([project])).await?)
}

fn is_local(context: &Context) -> bool {
    matches!(context.client.host(), Host::Unix(_))
}

fn own(list: &ShareList, name: &str) -> Option<ShareView> {
    list.items.iter().find(|view| view.name == name && view.node == list.node).cloned()
}

async fn add(context: &Context, folder: &Path, offer: &Offer) -> Result<u8, CliError> {
    let share = offer.share(&context.project)?;
    let name = &share.name;
    let known = list_with(context, &share).await?;
    if !is_local(context) {
        let message = format!("this command does not reach node {} through its own socket", known.node);
        return Err(refusal(
            code::USAGE,
            message,
            "run the command on the host with the folder, without --host",
        ));
    }
    if !known.has_virtiofsd {
        return Err(refusal(code::CONFLICT, "shares need blixard-fs", INSTALL_VIRTIOFSD));
    }
    // VMs know a share by its name, and would silently get other files.
    let before = share_files::read(folder, name);
    let rival = match &before {
        Some(before) => Some(before.path.clone()).filter(|path| *path != share.path),
        None if offer.name.is_some() => None,
        None => {
            known.items.iter().find(|it| it.name == *name).map(|it| format!("{} on {}", it.path, it.node))
        }
    };
    if let Some(rival) = rival {
        return Err(refusal(code::CONFLICT, format!("the share {name} is {rival}"), "choose another --name"));
    }
    share_files::write(folder, &share)?;
    let late = "the agent has not reported the share; blixard doctor shows why";
    let view = poll::until(REPORT_TIME, late, async || {
        let view = own(&list_with(context, &share).await.ok()?, name)?;
        ((view.uid, view.read_only) == (share.uid, share.read_only)).then_some(view)
    })
    .await?;
    if let Some(problem) = problem_of(context, name).await {
        before.map_or_else(|| share_files::remove(folder, name), |it| share_files::write(folder, &it))?;
        return Err(refusal(code::CONFLICT, printable(&problem), "repair that, and repeat the command"));
    }
    created(context.output, &view, name)
}

/// Has the agent serve a share. Root can read folders that the users of guests cannot.
async fn problem_of(context: &Context, name: &str) -> Option<String> {
    let findings = context.client.call(endpoint::CheckHost.at([])).await.unwrap_or_default();
    let Some(own) = findings.into_iter().find(|it| it.check == format!("share {name}")) else {
        context.note("the agent has not tried the share; blixard doctor does that");
        return None;
    };
    (own.state != blixard_doctor::OK).then_some(own.found)
}

/// This also works while the node is down.
async fn remove(context: &Context, folder: &Path, name: &str) -> Result<(), CliError> {
    let share = share_files::read(folder, name);
    let share = share.filter(|_| is_local(context));
    let listed = async || own(&list_with(context, share.as_ref()?).await.ok()?, name);
    let users = listed().await.map(|view| view.used_by).unwrap_or_default();
    share_files::remove(folder, name)?;
    if !users.is_empty() {
        context.note(&format!(
            "these VMs keep {name} until they stop, and cannot start again: {}",
            users.join(", ")
        ));
    }
    let late = "the cluster still lists the share, but no VM can start with it";
    poll::until(REPORT_TIME, late, async || listed().await.is_none().then_some(())).await
}

fn table(shares: &[ShareView]) -> String {
    let mut table = Table::new(&["NAME", "NODE", "PATH", "UID", "ACCESS", "VM"]);
    for ShareView { name, node, path, uid, read_only, used_by } in shares.iter().cloned() {
        let access = if read_only { "read-only" } else { "writable" };
        table.row(vec![name, node, printable(&path), uid.to_string(), access.into(), used_by.join(",")]);
    }
    table.render()
}

/// The next step for a folder of root. Another owner for a folder of the system would break the host.
fn owner_advice(folder: &str) -> String {
    if "/boot /etc /home /root /run /tmp /usr /var /var/lib /var/log".split(' ').any(|it| it == folder) {
        return "share the folder of your application; or add --read-only".into();
    }
    format!("sudo chown -R USER: {folder} (or 1000:1000), and repeat the command; or add --read-only")
}

#[cfg(test)]
mod tests {
    use super::owner_advice;

    #[test]
    fn no_advice_gives_away_a_folder_of_the_system() {
        assert!(!owner_advice("/etc").contains("chown"));
        assert!(owner_advice("/etc/shop").contains("chown -R USER: /etc/shop "));
    }
}
