//! `events`: what happened to VMs, nodes and images, and why.

use blixard_api::client::{EventsQuery, RECONNECT_TIME};
use blixard_api::event::{ACTIONS, Event, Subject};
use blixard_api::moment;
use blixard_api::retry::Pauses;
use clap::Args;

use crate::error::CliError;
use crate::options::filter::{Filters, Key, fits, is_image, passes};
use crate::options::moments::parse_moment;
use crate::remote::context::Context;
use crate::units::now_ms;

/// Options of `events`.
#[derive(Debug, Args)]
pub struct EventsOptions {
    /// Keep running and print each new event
    #[arg(short, long)]
    pub follow: bool,
    /// Print only events from this moment on: 10m (ago), 2026-01-31T14:00:00Z or Unix time
    ///
    /// A date and time without `Z` is in the time zone of this computer.
    #[arg(long, value_name = "TIME", value_parser = parse_moment)]
    pub since: Option<u64>,
    /// Print only events before this moment
    ///
    /// It has the same forms as --since.
    #[arg(long, value_name = "TIME", value_parser = parse_moment)]
    pub until: Option<u64>,
    /// Print only events with this value: type, event, vm, node or image
    ///
    /// The types are `vm`, `node`, `image`, `service` and `volume`. Several values of one key mean any of
    /// them, different keys must all match, and `!=` excludes a value. A comma separates filters:
    /// `type=vm,node!=a`.
    #[arg(long, value_name = "KEY=VALUE")]
    pub filter: Vec<Filters<EventKey>>,
    /// Include the VMs of all projects
    #[arg(short = 'A', long)]
    pub all_projects: bool,
}

/// Keys of filters of events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKey {
    /// `vm`, `node` or `image`.
    Type,
    /// What happened.
    Event,
    /// Name or id of a VM.
    Vm,
    /// Name of a node, or of the node of a VM.
    Node,
    /// Name of an image, or of the image of a VM.
    Image,
}

impl Key for EventKey {
    const NAMES: &'static [(&'static str, Self)] = &[
        ("type", Self::Type),
        ("event", Self::Event),
        ("vm", Self::Vm),
        ("node", Self::Node),
        ("image", Self::Image),
        // As in docker.
        ("container", Self::Vm),
        ("name", Self::Vm),
    ];

    fn check(self, value: &str) -> Result<String, String> {
        match self {
            Self::Type => value.parse::<Subject>().map(|subject| subject.to_string()),
            Self::Event => {
                // As docker calls them.
                let known = match value {
                    "create" => "created",
                    "start" => "started",
                    "die" => "ended",
                    "stop" | "kill" => "stopping",
                    "destroy" => "removed",
                    other => other,
                };
                let wrong = || format!("there is no event {value:?}; use one of {}", ACTIONS.join(", "));
                ACTIONS.contains(&known).then(|| known.to_owned()).ok_or_else(wrong)
            }
            _ => Ok(value.to_owned()),
        }
    }
}

fn has(event: &Event, key: EventKey, value: &str) -> bool {
    match key {
        EventKey::Type => event.subject.to_string() == value,
        EventKey::Event => event.action == value,
        EventKey::Vm => {
            let id = event.id.map(|id| id.to_string()).unwrap_or_default();
            event.subject == Subject::Vm
                && (fits(&event.name, &format!("^{value}$"))
                    || (value.len() >= 4 && id.starts_with(&value.to_ascii_uppercase())))
        }
        EventKey::Node => event.node == value || (event.subject == Subject::Node && event.name == value),
        EventKey::Image => {
            is_image(&event.image, value) || (event.subject == Subject::Image && is_image(&event.name, value))
        }
    }
}

/// `events`.
pub async fn events(context: &Context, options: &EventsOptions) -> Result<u8, CliError> {
    let query = EventsQuery {
        follow: options.follow,
        after: None,
        since_ms: options.since,
        until_ms: options.until,
        project: (!options.all_projects).then_some(context.project.borrowed()),
    };
    let is_wanted = |event: &Event| passes(&options.filter, |key, value| has(event, key, value));
    if options.follow {
        return follow(context, query, is_wanted).await.map(|()| 0);
    }
    let (mut stream, mut found) = (context.client.events(&query).await?, vec![]);
    while let Some(event) = stream.next().await? {
        if is_wanted(&event) {
            found.push(event);
        }
    }
    if context.output.structured() {
        context.output.value(&found)?;
    } else {
        found.iter().try_for_each(|event| print(context, event))?;
    }
    Ok(0)
}

/// Prints events as they happen. If the connection breaks, continues after the last one.
async fn follow(
    context: &Context,
    query: EventsQuery<'_>,
    is_wanted: impl Fn(&Event) -> bool,
) -> Result<(), CliError> {
    // The revision of the last event, and how many events of that revision have arrived.
    let (mut last, mut count) = (0u64, 0usize);
    let mut pauses = Pauses::default();
    loop {
        // The rest of a revision may be missing, so begin with its first event again.
        let after = (last > 0).then(|| last.saturating_sub(1));
        let mut known = count;
        let received: Result<(), CliError> = async {
            let mut stream = context.client.events(&EventsQuery { after, ..query }).await?;
            while let Some(event) = stream.next().await? {
                pauses = Pauses::default();
                if event.revision == last && known > 0 {
                    known -= 1;
                    continue;
                }
                (last, count) = (event.revision, if event.revision == last { count + 1 } else { 1 });
                if is_wanted(&event) {
                    print(context, &event)?;
                }
            }
            Ok(())
        }
        .await;
        let retry_after = match &received {
            Ok(()) if query.until_ms.is_some_and(|until| until <= now_ms()) => return Ok(()),
            // The node stops.
            Ok(()) => None,
            Err(CliError::Client(error)) if error.retryable() => error.retry_after(),
            Err(_) => return received,
        };
        let Some(pause) = pauses.within(RECONNECT_TIME, retry_after) else { return received };
        tokio::time::sleep(pause).await;
    }
}

fn print(context: &Context, event: &Event) -> Result<(), CliError> {
    let output = context.output;
    if output.structured() {
        output.event(event)
    } else if output.names_only() {
        output.line(&event.name)
    } else {
        output.line(&line(event, output.wide()))
    }
}

fn line(event: &Event, wide: bool) -> String {
    let Event { at_ms, subject, action, name, node, reason, .. } = event;
    let at = if node.is_empty() { String::new() } else { format!(" on {node}") };
    let why = if reason.is_empty() { String::new() } else { format!(": {reason}") };
    let id = event.id.filter(|_| wide).map(|id| format!(" {id}")).unwrap_or_default();
    format!("{}  {subject:<7}  {name}{id} {action}{at}{why}", moment::show(*at_ms))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn event() -> Event {
        serde_json::from_value(json!({
            "revision": 7, "at_ms": 1_795_000_000_007_u64, "subject": "vm", "action": "ended", "name": "web",
            "project": "default", "id": "01ARZ3NDEKTSV4RRFFQ69G5FAV", "node": "one", "image": "nginx",
            "reason": "exit code 3"
        }))
        .unwrap()
    }

    #[test]
    fn an_event_is_one_line_with_its_reason() {
        assert_eq!(line(&event(), false), "2026-11-18T11:06:40.007Z  vm       web ended on one: exit code 3");
        let node = Event { subject: Subject::Node, node: String::new(), reason: String::new(), ..event() };
        assert_eq!(line(&node, false), "2026-11-18T11:06:40.007Z  node     web ended");
    }

    #[test]
    fn filters_are_those_of_docker_events() {
        let shows = |word: &str| passes(&[word.parse().unwrap()], |key, value| has(&event(), key, value));
        for good in
            ["type=container", "event=die", "vm=web", "container=01ARZ3", "node=one", "image=nginx:latest"]
        {
            assert!(shows(good), "{good}");
        }
        for other in ["type=node", "event=started", "vm=we", "node=two", "image=redis", "vm!=web"] {
            assert!(!shows(other), "{other}");
        }
        let wrong = |word: &str| word.parse::<Filters<EventKey>>().unwrap_err();
        assert!(wrong("event=exploded").contains("unhealthy") && wrong("type=network").contains("image"));
    }
}
