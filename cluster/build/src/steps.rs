//! The steps of a build: the context goes in, Buildah runs, and the image comes out.

use blixard_api::client::Upload;
use blixard_api::image::ImageView;
use blixard_copy::place::Mode;
use blixard_copy::program::Request;
use blixard_workflow::error::Error;

use crate::bases::PIPE_BYTES;
use crate::dockerfile::Dockerfile;
use crate::program::{Ended, Input, Log, note, script};
use crate::{Builder, Recipe, failed};

/// The folder of the context in the builder.
pub const CONTEXT: &str = "/work/context";
/// The folder of the secrets, which is in the guest's memory.
const SECRETS: &str = "/dev/shm/secrets";
/// The file with the credentials for registries.
pub(crate) const AUTH_FILE: &str = "/dev/shm/secrets/auth.json";
/// The exit code after SIGKILL, which the guest's kernel sends when memory runs out.
const KILLED: u8 = 137;

const WRITE: &str = r#"umask 077; mkdir -p "${1%/*}"; cat >"$1""#;
const CLEAR: &str = r#"rm -rf "$1" "$2"; mkdir "$1""#;
/// `tar` recognises a compression only in a file.
const EXTRACT: &str = r#"cat >/work/context.tar; tar -xf /work/context.tar -C "$1"; rm /work/context.tar"#;
/// The client has applied `.dockerignore` already.
const BUILD: &str = r#"
: >/work/ignore
exec buildah build --file=/work/Dockerfile --ignorefile=/work/ignore --iidfile=/work/id "$@" /work/context
"#;
/// The archive goes to a file first, because a node ends an upload that pauses.
const EXPORT: &str = r#"
rm -f /work/image.tar
id=$(cat /work/id)
buildah push --quiet "${id#sha256:}" docker-archive:/work/image.tar >&2
echo "${id#sha256:}" "$(wc -c </work/image.tar)"
"#;

impl Builder {
    /// Empties the context, and forgets the secrets of an earlier build.
    ///
    /// # Errors
    /// The builder fails.
    pub async fn clear(&self) -> Result<(), Error> {
        self.script("empty the context", CLEAR, &[CONTEXT, SECRETS], None, 0).await.map(drop)
    }

    /// Adds a tar stream of `blixard_copy::pack` to the context.
    ///
    /// # Errors
    /// The stream cannot be read, or the builder fails.
    pub async fn add_files(&self, stream: Input<'_>) -> Result<(), Error> {
        let request = Request::Receive { path: CONTEXT.into(), mode: Mode::Extract, keeps_owners: false };
        self.succeed("send the context", request.to_args(), Some(stream), &mut tokio::io::sink()).await
    }

    /// Adds any tar archive to the context. It may be compressed.
    ///
    /// # Errors
    /// The archive cannot be read, or the builder fails.
    pub async fn add_archive(&self, archive: Input<'_>) -> Result<(), Error> {
        self.script("unpack the context", EXTRACT, &[CONTEXT], Some(archive), 0).await.map(drop)
    }

    /// Builds an image from the context, and stores it in the project. Returns it under each of its names.
    ///
    /// # Errors
    /// A step fails, or the cluster refuses the image.
    pub async fn build(
        &self,
        dockerfile: &Dockerfile,
        recipe: &Recipe,
        log: Log<'_>,
    ) -> Result<Vec<ImageView>, Error> {
        self.write(AUTH_FILE, recipe.auth_file().as_bytes()).await?;
        for (number, content) in recipe.secrets.values().enumerate() {
            self.write(&format!("{SECRETS}/{number}"), content).await?;
        }
        let text = self.provide_bases(dockerfile, recipe, log).await?;
        self.write("/work/Dockerfile", text.as_bytes()).await?;
        let mut args = script(BUILD, &[]);
        args.extend(recipe.options(SECRETS));
        self.buildah("build the image", args, log).await?;
        note(log, "Importing the image").await;
        let first = self.import(recipe.names.first()).await?;
        let (vm, name) = (self.vm(), first.name.clone());
        let mut images = vec![first];
        for further in recipe.names.iter().skip(1) {
            images.push(vm.client.tag_image(vm.project, &name, further).await?);
        }
        Ok(images)
    }

    async fn write(&self, path: &str, mut content: &[u8]) -> Result<(), Error> {
        self.script(&format!("write {path}"), WRITE, &[path], Some(&mut content), 0).await.map(drop)
    }

    /// Runs Buildah with its output in the log.
    pub(crate) async fn buildah(&self, what: &str, args: Vec<String>, log: Log<'_>) -> Result<(), Error> {
        let Ended { code, errors } = self.run(what, args, None, log, true).await?;
        if code == 0 {
            return Ok(());
        }
        let last = errors.trim_end().lines().next_back().unwrap_or("Buildah gave no reason");
        let suggestion = if code == KILLED || last.ends_with("killed") {
            "the builder may lack memory: use --builder-memory, or set BLIXARD_BUILDER_MEMORY"
        } else {
            "see the output of the build"
        };
        Err(failed(format!("cannot {what}: {}", last.trim_start_matches("Error: ")), suggestion))
    }

    async fn import(&self, name: Option<&String>) -> Result<ImageView, Error> {
        const WHAT: &str = "export the image";
        let answer = self.script(WHAT, EXPORT, &[], None, 256).await?;
        let answer = String::from_utf8_lossy(&answer);
        let read = |(id, bytes): (&str, &str)| Some((id.get(..12)?.to_owned(), bytes.trim().parse().ok()?));
        let Some((id, bytes)) = answer.split_once(' ').and_then(read) else {
            return Err(failed(format!("cannot {WHAT}: the builder answered {answer:?}"), "build it again"));
        };
        let (vm, name) = (self.vm(), name.cloned().unwrap_or_else(|| format!("build:{id}")));
        let (mut write, read) = tokio::io::duplex(PIPE_BYTES);
        let send =
            async move { self.succeed(WHAT, script("cat /work/image.tar", &[]), None, &mut write).await };
        let upload = Upload::new(read).with_length(bytes);
        let import = vm.client.import_image(vm.project, &name, upload);
        tokio::pin!(import);
        let sent = tokio::select! {
            imported = &mut import => return Ok(imported?),
            sent = send => sent,
        };
        // If one side fails, the other one does too. A refusal of the node is the cause.
        match (import.await, sent) {
            (Err(error), Err(cause)) if error.status().is_none() => Err(cause),
            (imported, _) => Ok(imported?),
        }
    }
}
