//! Lets the cluster download an image from its registry, also for a request that needs the image.

use std::path::Path;
use std::time::Duration;

use blixard_api::action::Action;
use blixard_api::client::{ClientError, Host};
use blixard_api::image::{COMMON, Credentials, ImageView, PullImage, PullProgress};
use blixard_api::reference::{BadReference, Reference};
use blixard_api::vm::{CreateVm, VmView};
use blixard_api::{DEFAULT_PROJECT, ProjectStr, is_loopback};
use tokio::sync::watch;
use tokio::time::timeout;

use super::context::Context;
use super::images::{self, Owners};
use crate::error::{CliError, code};
use crate::local::credentials::{self, Places};
use crate::options::pull::PullWhen;
use crate::output::printable;
use crate::output::progress::Progress;
use crate::units::show_bytes;

/// How long a pull may stand still before the user is told.
const STALL: Duration = Duration::from_secs(4);

/// Who gets an image that is pulled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    /// All projects if it needs no credentials and the user may decide that, or else the project.
    Usual,
    /// The project.
    Private,
    /// All projects.
    Common,
}

/// Downloads an image for VMs of the project.
pub async fn download(context: &Context, pull: PullImage) -> Result<ImageView, CliError> {
    download_for(context, Audience::Usual, pull).await
}

/// Lets the cluster download an image, with the user's credentials for its registry.
pub async fn download_for(
    context: &Context,
    audience: Audience,
    mut pull: PullImage,
) -> Result<ImageView, CliError> {
    let image: Reference =
        pull.reference.parse().map_err(|error| not_a_reference(&pull.reference, &error))?;
    pull.credentials = credentials(context, &image).await;
    let owners = images::owners(context, Action::ImagePull).await?;
    let owner = match audience {
        Audience::Private => context.project.borrowed(),
        Audience::Common => COMMON,
        Audience::Usual => {
            images::owner(context, owners == Owners::Both && may_be_common(context, &pull).await)
        }
    };
    let progress = Progress::start(context.output, &format!("pulling {}", pull.reference));
    let latest = watch::Sender::new(PullProgress::default());
    let shown = |now: PullProgress| {
        latest.send_replace(now);
        progress.bytes(now.received_bytes, now.total_bytes);
        if now.importing {
            progress.step("unpacking");
        }
    };
    let mut pulling = Box::pin(context.client.pull_image(owner, &pull, shown));
    let pulled = tokio::select! {
        pulled = &mut pulling => pulled,
        () = stalled(&latest, STALL) => {
            progress.note(&format!(
                "Warning: no data is coming from {}; still waiting. If that continues, press Ctrl-C and use a file: blixard image import FILE --name {}",
                image.registry,
                image.name()
            ));
            pulling.as_mut().await
        }
    };
    drop(pulling);
    let view = pulled.map_err(|error| or_import(error, &image))?;
    progress.finish(&format!("pulled {} ({})", view.name, show_bytes(view.size_bytes)));
    if owners == Owners::Both && audience == Audience::Common {
        images::warn_if_hidden(context, &view).await;
    }
    Ok(view)
}

/// Whether an image can become a common one without being asked for. It must not be hidden by an image of the
/// project, and must not take the name from one of the default project.
async fn may_be_common(context: &Context, pull: &PullImage) -> bool {
    let is_own = async |project: &ProjectStr| images::is_own(context, project, &pull.reference).await;
    pull.credentials.is_none()
        && !is_own(&context.project).await
        && (context.project == DEFAULT_PROJECT || !is_own(DEFAULT_PROJECT).await)
}

/// Returns when the download has stood still for `time`. It needs no line from the node for that, because the
/// node sends few of them while it waits.
async fn stalled(latest: &watch::Sender<PullProgress>, time: Duration) {
    let mut news = latest.subscribe();
    loop {
        let last = *news.borrow();
        let is_downloaded =
            last.importing || (last.total_bytes > 0 && last.received_bytes == last.total_bytes);
        let stands = timeout(time, news.wait_for(|now| *now != last)).await.is_err();
        if stands && !is_downloaded {
            return;
        }
    }
}

/// Downloads the image of a VM that the cluster lacks.
pub async fn missing(
    context: &Context,
    image: &str,
    platform: Option<String>,
) -> Result<ImageView, CliError> {
    let pull = PullImage { reference: image.into(), always: false, platform, credentials: None };
    let why = |why: &str| format!("the cluster has no image {image:?}, and it cannot be pulled: {why}");
    download(context, pull).await.map_err(|error| match error {
        CliError::Client(ClientError::Refused(mut refusal)) => {
            let message = why(&refusal.error.message);
            let by_registry = matches!(refusal.status, 422 | 429 | 503) && !refusal.error.retryable;
            if by_registry {
                // Scripts recognise a missing image by this exit code.
                let suggestion = refusal.error.suggestion.unwrap_or_else(|| "blixard image ls".into());
                return CliError::Vm { message, suggestion, code: code::NOT_FOUND };
            }
            refusal.error.message = message;
            ClientError::Refused(refusal).into()
        }
        CliError::Usage { message, suggestion } => {
            CliError::Vm { message: why(&message), suggestion, code: code::NOT_FOUND }
        }
        other => other,
    })
}

/// Suggests an import if the registry does not answer. Unlike that error, one about the node itself is
/// retryable.
fn or_import(error: ClientError, image: &Reference) -> ClientError {
    let ClientError::Refused(mut refusal) = error else { return error };
    if refusal.status == 503 && !refusal.error.retryable {
        let import =
            format!("import the image from a file: blixard image import FILE --name {}", image.name());
        let suggestion = refusal.error.suggestion.map(|first| format!("{first}; or {import}"));
        refusal.error.suggestion = Some(suggestion.unwrap_or(import));
    }
    ClientError::Refused(refusal)
}

/// The user's credentials for the registry of an image, if the connection to the node protects them.
pub async fn credentials(context: &Context, image: &Reference) -> Option<Credentials> {
    let warn = |text: String| context.output.note(&printable(&format!("Warning: {text}")));
    let places = Places::new(|name| std::env::var_os(name));
    let found = credentials::find(image, &places, warn).await?;
    if is_private(context.client.host()) {
        return Some(found);
    }
    warn(format!(
        "the credentials for {} are not sent, because {} is not encrypted; use https:// and a token",
        image.registry,
        context.client.host()
    ));
    None
}

/// Whether requests to the node are encrypted or stay on this machine.
pub fn is_private(host: &Host) -> bool {
    !matches!(host, Host::Http(authority) if !is_loopback(authority))
}

fn not_a_reference(name: &str, error: &BadReference) -> CliError {
    let suggestion = if Path::new(name).exists() {
        format!("to import a file: blixard image import {name}")
    } else {
        "name it as in Docker, for example nginx, nginx:1.27 or ghcr.io/org/app".into()
    };
    CliError::Usage { message: error.to_string(), suggestion }
}

/// Creates a VM, and pulls its image first if necessary. If the cluster has the image, this is one request.
pub async fn create(
    context: &Context,
    when: PullWhen,
    platform: Option<String>,
    request: CreateVm,
) -> Result<VmView, CliError> {
    let submit = async |image: String| {
        let mut request = request.clone();
        request.spec.image = image;
        context.client.create_vm(&context.project, &request).await
    };
    with_image(context, when, platform, &request.spec.image, submit).await
}

/// Submits a request with the name of its image, which is pulled first if necessary.
pub async fn with_image<T>(
    context: &Context,
    when: PullWhen,
    platform: Option<String>,
    image: &str,
    submit: impl AsyncFn(String) -> Result<T, ClientError>,
) -> Result<T, CliError> {
    if when == PullWhen::Always {
        let pull = PullImage { reference: image.to_owned(), always: true, platform, credentials: None };
        return Ok(submit(download(context, pull).await?.name).await?);
    }
    match submit(image.to_owned()).await {
        Err(error) if when == PullWhen::Missing && lacks_only_the_image(&error) => {
            Ok(submit(missing(context, image, platform).await?.name).await?)
        }
        other => Ok(other?),
    }
}

/// Whether the node refused a VM only because the cluster does not have its image.
pub fn lacks_only_the_image(error: &ClientError) -> bool {
    let details = error.refusal().map(|refusal| refusal.error.details.as_slice());
    matches!(details, Some([only]) if only.field == "spec.image" && only.code == "not_found")
}

/// Downloads an image unless the cluster has it. The node knows all forms of a name.
pub async fn unless_known(context: &Context, image: &str) -> Result<(), CliError> {
    if context
        .client
        .image(&context.project, image, false)
        .await
        .is_err_and(|error| error.status() == Some(404))
    {
        missing(context, image, None).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_download_that_stands_still_is_reported_and_progress_and_unpacking_are_not() {
        let (latest, time) = (watch::Sender::new(PullProgress::default()), Duration::from_millis(100));
        timeout(Duration::from_secs(5), stalled(&latest, time)).await.unwrap();
        let pull = async {
            for received_bytes in 1..10 {
                latest.send_replace(PullProgress { received_bytes, total_bytes: 10, importing: false });
                tokio::time::sleep(time / 4).await;
            }
            latest.send_replace(PullProgress { received_bytes: 10, total_bytes: 10, importing: true });
            tokio::time::sleep(time * 2).await;
        };
        tokio::select! {
            biased;
            () = pull => {}
            () = stalled(&latest, time) => panic!("the pull did not stand still"),
        }
    }

    #[test]
    fn credentials_are_sent_only_over_tls_or_within_this_machine() {
        for (host, private) in [
            ("/run/blixard/node.sock", true),
            ("https://192.0.2.1:7440", true),
            ("http://127.0.0.1:7440", true),
            ("http://[::1]:7440", true),
            ("http://localhost:7440", true),
            ("http://192.0.2.1:7440", false),
            ("http://localhost.example:7440", false),
        ] {
            assert_eq!(is_private(&host.parse().unwrap()), private, "{host}");
        }
    }
}
