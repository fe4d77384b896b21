//! `file`: shows, changes and watches single files of a running VM.

use blixard_files::{ChangeKind, Entry, Error, FailureKind, Guest, Kind, Watch};
use clap::{Args, Subcommand};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::error::{CliError, code};
use crate::options::vm::parse_vm;
use crate::output::{Table, results};
use crate::remote::context::Context;
use crate::remote::guest;
use crate::remote::saved::{is_saved, unchangeable, while_shown};
use crate::units::show_bytes;

/// Options of `file`.
#[derive(Debug, Args)]
pub struct FileOptions {
    /// Act as this user of the VM: USER[:GROUP], by name or number [default: that of the workload]
    #[arg(short, long, global = true, value_name = "USER")]
    user: Option<String>,
    #[command(subcommand)]
    command: FileCommand,
}

#[derive(Debug, Subcommand)]
enum FileCommand {
    /// List a folder
    #[command(visible_alias = "list")]
    Ls {
        /// Levels of folders to list
        #[arg(long, value_name = "N", default_value_t = 1,
            value_parser = clap::value_parser!(u32).range(1..))]
        depth: u32,
        #[command(flatten)]
        at: PlaceArg,
    },
    /// Show the details of a file, folder or link as JSON
    Stat(PlaceArg),
    /// Print a file
    Cat(PlaceArg),
    /// Write standard input to a file, and create its folders
    Write(PlaceArg),
    /// Create a folder and those above it, unless it exists
    Mkdir(PlaceArg),
    /// Move a file or folder within a VM
    Mv {
        #[command(flatten)]
        at: PlaceArg,
        /// The new path, or a folder to move it into; VM: may be left out
        #[arg(value_name = "[VM:]TO")]
        to: String,
    },
    /// Remove a file or folder
    Rm {
        /// Remove a folder with its content
        #[arg(short, long)]
        recursive: bool,
        /// Succeed if it does not exist
        #[arg(short, long)]
        force: bool,
        #[command(flatten)]
        at: PlaceArg,
    },
    /// Print the changes in a folder until Ctrl-C
    Watch {
        /// Also watch the folders below it
        #[arg(short, long)]
        recursive: bool,
        #[command(flatten)]
        at: PlaceArg,
    },
}

#[derive(Debug, Args)]
struct PlaceArg {
    /// The path may begin with ~, or be relative to the working directory of the workload
    ///
    /// `ls`, `stat` and `cat` also take NAME@SNAPSHOT:/PATH and NAME@BACKUP:/PATH, as `cp` does.
    #[arg(value_name = "VM:PATH", value_parser = parse_place)]
    place: (String, String),
}

fn parse_place(text: &str) -> Result<(String, String), String> {
    match text.split_once(':') {
        Some((vm, path)) if !vm.is_empty() && !path.is_empty() && !vm.starts_with(['/', '.', '~']) => {
            let Ok(vm) = parse_vm(vm);
            Ok((vm, path.into()))
        }
        _ => Err("expected VM:PATH, such as web:/etc/hosts".into()),
    }
}

/// `file`.
pub async fn file(context: &Context, options: &FileOptions) -> Result<u8, CliError> {
    use FileCommand::{Cat, Ls, Mkdir, Mv, Rm, Stat, Watch, Write};
    let command = &options.command;
    let (Ls { at, .. }
    | Stat(at)
    | Cat(at)
    | Write(at)
    | Mkdir(at)
    | Mv { at, .. }
    | Rm { at, .. }
    | Watch { at, .. }) = command;
    let (vm, path) = &at.place;
    if !is_saved(vm) {
        return run(command, File { context, vm, user: options.user.as_deref(), path }).await;
    }
    if !matches!(command, Ls { .. } | Stat(_) | Cat(_)) {
        return Err(unchangeable(vm));
    }
    let shown = async |vm: &str| run(command, File { context, vm, user: None, path }).await;
    while_shown(context, vm, path.as_ref(), shown).await
}

async fn run(command: &FileCommand, file: File<'_>) -> Result<u8, CliError> {
    match command {
        FileCommand::Ls { depth, .. } => file.list(*depth).await,
        FileCommand::Stat(_) => file.context.output.value(&file.stat().await?),
        FileCommand::Cat(_) => file.print().await,
        FileCommand::Write(_) => file.write().await,
        FileCommand::Mkdir(_) => file.make_folder().await,
        FileCommand::Mv { to, .. } => file.rename(to).await,
        FileCommand::Rm { recursive, force, .. } => file.remove(*recursive, *force).await,
        FileCommand::Watch { recursive, .. } => file.watch(*recursive).await,
    }?;
    Ok(0)
}

/// A path in a VM, and the user who acts on it.
struct File<'a> {
    context: &'a Context,
    vm: &'a str,
    user: Option<&'a str>,
    path: &'a str,
}

impl File<'_> {
    async fn guest(&self) -> Result<Guest, CliError> {
        guest::open(self.context, self.vm, self.user).await
    }

    fn failed(&self, error: Error) -> CliError {
        guest::explain(self.vm, &error)
    }

    async fn stat(&self) -> Result<Entry, CliError> {
        self.guest().await?.stat(self.path).await.map_err(|error| self.failed(error))
    }

    async fn list(&self, depth: u32) -> Result<(), CliError> {
        let guest = self.guest().await?;
        let entries = match async { guest.list(self.path, depth).await?.collect().await }.await {
            Err(error) if error.kind() == Some(FailureKind::NotFolder) => vec![self.stat().await?],
            entries => entries.map_err(|error| self.failed(error))?,
        };
        let name = |entry: &Entry| if depth > 1 { entry.path.clone() } else { entry.name().to_owned() };
        results::list(self.context.output, &entries, name, |_| {
            let mut table = Table::new(&["MODE", "USER", "GROUP", "SIZE", "MODIFIED", "NAME"]);
            for entry in &entries {
                let target = entry.link.as_ref().map(|link| format!(" -> {}", link.target));
                table.row(vec![
                    entry.permissions(),
                    entry.user.clone(),
                    entry.group.clone(),
                    show_bytes(entry.bytes),
                    format!("{:.0}Z", blixard_api::moment::utc(entry.modified_ms)),
                    name(entry) + &target.unwrap_or_default(),
                ]);
            }
            table.render()
        })
    }

    async fn print(&self) -> Result<(), CliError> {
        let mut file = self.guest().await?.read(self.path).await.map_err(|error| self.failed(error))?;
        let mut stdout = tokio::io::stdout();
        while let Some(bytes) = file.next().await.map_err(|error| self.failed(error))? {
            stdout.write_all(&bytes).await.map_err(CliError::Output)?;
        }
        stdout.flush().await.map_err(CliError::Output)
    }

    async fn write(&self) -> Result<(), CliError> {
        let mut file =
            self.guest().await?.write(self.path, None).await.map_err(|error| self.failed(error))?;
        let (mut stdin, mut buffer) = (tokio::io::stdin(), Vec::with_capacity(256 << 10));
        let unread = |error| CliError::local("cannot read standard input", error);
        while stdin.read_buf(&mut buffer).await.map_err(unread)? > 0 {
            file.write(&buffer).await.map_err(|error| self.failed(error))?;
            buffer.clear();
        }
        file.finish().await.map(drop).map_err(|error| self.failed(error))
    }

    async fn make_folder(&self) -> Result<(), CliError> {
        match self.guest().await?.make_folder(self.path).await {
            Err(error) if error.kind() != Some(FailureKind::Exists) => Err(self.failed(error)),
            _ => Ok(()),
        }
    }

    async fn rename(&self, to: &str) -> Result<(), CliError> {
        let mut to = match parse_place(to) {
            Ok((vm, path)) if vm == self.vm => path,
            Ok((vm, path)) => {
                return Err(CliError::Usage {
                    message: format!("{} and {vm} are different VMs", self.vm),
                    suggestion: format!("blixard cp {}:{} {vm}:{path}", self.vm, self.path),
                });
            }
            Err(_) => to.to_owned(),
        };
        let is_folder = |entry: Entry| entry.final_kind() == Kind::Folder;
        if to.ends_with('/') || self.guest().await?.stat(&to).await.is_ok_and(is_folder) {
            to = format!("{to}/{}", self.stat().await?.name());
        }
        self.guest().await?.rename(self.path, &to).await.map(drop).map_err(|error| self.failed(error))
    }

    async fn remove(&self, recursive: bool, force: bool) -> Result<(), CliError> {
        let Err(error) = self.guest().await?.remove(self.path, recursive).await else { return Ok(()) };
        match error.kind() {
            Some(FailureKind::NotFound) if force => Ok(()),
            Some(FailureKind::IsFolder) => Err(CliError::Vm {
                message: self.failed(error).to_string(),
                suggestion: "add --recursive to remove it with its content".into(),
                code: code::ERROR,
            }),
            _ => Err(self.failed(error)),
        }
    }

    async fn watch(&self, recursive: bool) -> Result<(), CliError> {
        let watch = Watch { path: self.path.into(), recursive, ..Watch::default() };
        let mut changes = self.guest().await?.watch(watch).await.map_err(|error| self.failed(error))?;
        self.context.note(&format!("Watching {}:{}", self.vm, self.path));
        let output = self.context.output;
        loop {
            let change = changes.next().await.map_err(|error| self.failed(error))?;
            let word = match change.kind {
                ChangeKind::Created => "created",
                ChangeKind::Written => "written",
                ChangeKind::Removed => "removed",
                ChangeKind::Renamed => "renamed",
                ChangeKind::Attributes => "attributes",
            };
            if output.structured() {
                output.event(&change)?;
            } else if output.names_only() {
                output.line(&change.name)?;
            } else {
                output.line(&format!("{word} {}", change.name))?;
            }
        }
    }
}
