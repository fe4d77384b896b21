//! `fork`: creates VMs that continue from the current state of another one.

use blixard_api::vm::ForkVm;
use blixard_api::{VmId, client, endpoint};
use clap::Args;
use futures::StreamExt;

use crate::error::CliError;
use crate::options::expiry::{AnnotationOptions, ExpiryOptions};
use crate::options::vm::VmArg;
use crate::options::wait::WaitOptions;
use crate::output::Format;
use crate::output::progress::Progress;
use crate::output::results::report_errors;
use crate::remote::context::{Context, REQUESTS_AT_ONCE};
use crate::remote::forks;
use crate::units::now_ms;

/// Options of `fork`.
#[derive(Debug, Args)]
pub struct ForkOptions {
    /// Keep the new VMs on disk until they are started; they can be forked as well
    ///
    /// They use no memory until `blixard start`.
    #[arg(long)]
    pub suspended: bool,
    /// The node that gets the new VMs [default: that of the VM, and others when it is full]
    ///
    /// Memory and disk are copied there once.
    #[arg(long, value_name = "NAME")]
    pub node: Option<String>,
    /// Number of VMs to create [default: one per name, or one]
    #[arg(short = 'n', long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub count: Option<u16>,
    #[command(flatten)]
    pub expiry: ExpiryOptions,
    #[command(flatten)]
    pub annotations: AnnotationOptions,
    #[command(flatten)]
    pub waiting: WaitOptions,
    #[command(flatten)]
    pub vm: VmArg,
    /// Names of the new VMs, unique in the project [default: derived from the ids]
    #[arg(value_name = "NAME")]
    pub names: Vec<String>,
}

/// `fork`.
pub async fn fork(context: &Context, options: &ForkOptions) -> Result<u8, CliError> {
    let output = context.output;
    let (parent, mut requests) = (&options.vm.vm, requests(options)?);
    if !options.annotations.annotation.is_empty() {
        let mut annotations =
            context.client.call(endpoint::GetVm.at((&context.project, parent))).await?.spec.annotations;
        options.annotations.change(&mut annotations);
        requests.iter_mut().for_each(|request| request.annotations = Some(annotations.clone()));
    }
    let progress = Progress::start(output, &format!("forking {parent}"));
    let made = match &options.node {
        Some(node) => forks::on_node(context, parent, &requests, node).await?,
        None => forks::create(context, parent, &requests).await,
    };
    drop(progress);
    let (mut views, refused) = report_errors(context.output, made);
    // Print the ids first, so that the user can find the VMs even if the wait fails.
    for view in &views {
        match output.format {
            Format::Json | Format::Yaml => {}
            Format::Name => output.line(&view.name)?,
            Format::Table | Format::Wide | Format::Notes => output.line(&view.id.to_string())?,
        }
    }
    let mut late = 0;
    if !options.waiting.no_wait {
        let progress = Progress::start(output, &format!("forking {}", options.vm.vm));
        let waits = views.iter().map(async |view| {
            let id = view.id.to_string();
            context.vm(&id).wait_ready(options.waiting.timeout, &()).await.map_err(CliError::from)
        });
        let ready = futures::stream::iter(waits).buffered(REQUESTS_AT_ONCE).collect().await;
        drop(progress);
        (views, late) = report_errors(context.output, ready);
    }
    if output.structured() {
        output.value(&views)?;
    }
    Ok(if refused == 0 { late } else { refused })
}

/// Creates one request per VM, as many as there are names or as `--count` says. All share the snapshot of the
/// first.
fn requests(options: &ForkOptions) -> Result<Vec<ForkVm>, CliError> {
    let names = &options.names;
    let count = options.count.map_or(names.len().max(1), usize::from);
    if !names.is_empty() && names.len() != count {
        return Err(CliError::Usage {
            message: format!("{} names are given for {count} VMs", names.len()),
            suggestion: "give one name per VM, or leave out the names or --count".into(),
        });
    }
    let expiry = options.expiry.applied_to(None)?;
    let mut first = None;
    let request = |number| {
        let id = VmId::from_parts(now_ms(), client::random()?);
        let with = first;
        first.get_or_insert(id);
        Ok(ForkVm {
            with,
            suspended: options.suspended,
            expiry,
            ..ForkVm::new(id, names.get(number).cloned())
        })
    };
    (0..count).map(request).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::cli::{Cli, Command};

    fn asked(words: &str) -> Result<Vec<ForkVm>, CliError> {
        let cli = Cli::try_parse_from(["blixard", "fork"].into_iter().chain(words.split(' '))).unwrap();
        let Command::Fork(fork) = cli.command else { panic!("not fork") };
        requests(&fork)
    }

    #[test]
    fn all_forks_of_a_command_have_their_own_ids_and_share_one_snapshot() {
        for (words, names) in
            [("web", vec![None]), ("web a b", vec![Some("a"), Some("b")]), ("-n 3 web", vec![None; 3])]
        {
            let asked = asked(words).unwrap();
            assert_eq!(asked.iter().map(|fork| fork.name.as_deref()).collect::<Vec<_>>(), names, "{words}");
            assert!(asked[0].with.is_none() && asked[1..].iter().all(|fork| fork.with == Some(asked[0].id)));
            let ids: std::collections::BTreeSet<_> = asked.iter().map(|fork| fork.id).collect();
            assert_eq!(ids.len(), names.len());
        }
    }

    #[test]
    fn the_number_of_forks_must_match_the_number_of_names() {
        assert_eq!(asked("web a b -n 2").unwrap().len(), 2);
        let error = asked("web a b -n 3").unwrap_err();
        assert_eq!((error.code(), error.to_string().as_str()), (2, "2 names are given for 3 VMs"));
    }
}
