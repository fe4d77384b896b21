//! What a VM runs, and its health check: the settings of its image and its spec, merged as Docker does.

use blixard_api::attachments::{Port, Protocol};
use blixard_api::health::{HealthSpec, INTERVAL_MS_DEFAULT, RETRIES_DEFAULT, TIMEOUT_MS_DEFAULT};
use blixard_api::image::ImageConfig;
use blixard_api::vm::VmSpec;
use blixard_vmm_api::guest::{Command as Workload, VOLUMES_MAX};
use blixard_vmm_api::health::{HealthCheck, Probe};
use blixard_vmm_api::signal;

/// The program with its environment, directory, user, stop signal and volumes; `None` if neither image nor
/// spec names a program (the guest then runs a shell on its console).
///
/// The image's command holds arguments for the image's entry point only, so a spec that replaces the entry
/// point does not inherit it. The environment of the spec is added to the image's, entry by entry.
pub fn effective(image: &ImageConfig, spec: &VmSpec) -> Option<Workload> {
    let inherited = if spec.entrypoint.is_none() { image.command.as_slice() } else { &[] };
    let entrypoint = spec.entrypoint.as_ref().unwrap_or(&image.entrypoint);
    let arguments = spec.command.as_deref().unwrap_or(inherited);
    let mut args: Vec<String> = entrypoint.iter().chain(arguments).cloned().collect();
    let mut stop_signal = image.stop_signal.as_str();
    if args.is_empty() && !spec.process.for_init().is_empty() {
        // The guest's own shell would not get the settings. An interactive shell ignores SIGTERM.
        (args, stop_signal) = (vec!["/bin/sh".into()], "HUP");
    }
    let of_image = signal::number(stop_signal).filter(|number| *number != signal::SIGTERM);
    (!args.is_empty()).then(|| Workload {
        stop_signal: spec.process.stop_signal.as_deref().and_then(signal::number).or(of_image),
        volumes: image.volumes.iter().take(VOLUMES_MAX).cloned().collect(),
        ..surrounded(args, image, spec)
    })
}

/// The health check; `None` if neither image nor spec names one, or the spec disables it. User, directory and
/// environment are those of the workload.
pub fn health(image: &ImageConfig, spec: &VmSpec) -> Option<HealthCheck> {
    let none = HealthSpec::default();
    let (ours, theirs) = (spec.health.as_ref().unwrap_or(&none), image.health.as_ref().unwrap_or(&none));
    let probe = probe(image, ours).filter(|_| ours.command.is_none());
    let command = if probe.is_some() {
        Workload::default()
    } else {
        let args = ours.command.as_ref().or(theirs.command.as_ref()).filter(|args| !args.is_empty())?;
        surrounded(args.clone(), image, spec)
    };
    Some(HealthCheck {
        command,
        probe,
        interval_ms: ours.interval_ms.or(theirs.interval_ms).unwrap_or(INTERVAL_MS_DEFAULT),
        timeout_ms: ours.timeout_ms.or(theirs.timeout_ms).unwrap_or(TIMEOUT_MS_DEFAULT),
        retries: ours.retries.or(theirs.retries).unwrap_or(RETRIES_DEFAULT),
        start_period_ms: ours.start_period_ms.or(theirs.start_period_ms).unwrap_or(0),
        start_interval_ms: ours.start_interval_ms,
    })
}

/// Whether two specifications get the same workload and health check from each image.
pub fn is_same(one: &VmSpec, other: &VmSpec) -> bool {
    let runs = |spec: &VmSpec| {
        let VmSpec { entrypoint, command, env, cwd, user, process, health, .. } = spec.clone();
        (entrypoint, command, env, cwd, user, process, health)
    };
    runs(one) == runs(other)
}

fn probe(image: &ImageConfig, health: &HealthSpec) -> Option<Probe> {
    let Some(http) = &health.http else { return health.tcp.map(|port| Probe { port, path: None }) };
    let exposed = image.exposed_ports.iter().filter_map(|text| text.parse::<Port>().ok());
    let mut exposed = exposed.filter(|port| port.protocol == Protocol::Tcp).map(|port| port.vm);
    let only = exposed.next().filter(|_| exposed.next().is_none());
    Some(Probe {
        port: http.port.or(only).unwrap_or(80),
        path: http.path.clone().or_else(|| Some("/".into())),
    })
}

fn surrounded(args: Vec<String>, image: &ImageConfig, spec: &VmSpec) -> Workload {
    let mut env = image.env.clone();
    env.retain(|name, _| !spec.process.unset_env.contains(name));
    env.extend(spec.env.iter().map(|(k, v)| (k.clone(), v.clone())));
    let or = |ours: &Option<String>, theirs: &String| ours.clone().unwrap_or_else(|| theirs.clone());
    let (cwd, user) = (or(&spec.cwd, &image.cwd), or(&spec.user, &image.user));
    Workload { args, env, cwd, user, process: Box::new(spec.process.clone()), ..Workload::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(json: &str) -> VmSpec {
        serde_json::from_str(json).unwrap()
    }

    fn image() -> ImageConfig {
        ImageConfig {
            entrypoint: vec!["/entry".into()],
            command: vec!["default".into()],
            env: [("A".into(), "image".into()), ("B".into(), "image".into())].into(),
            cwd: "/srv".into(),
            user: "web".into(),
            ..ImageConfig::default()
        }
    }

    #[test]
    fn the_configuration_of_the_image_is_the_default() {
        let run = effective(&image(), &spec(r#"{"image":"a"}"#)).unwrap();
        assert_eq!(run.args, ["/entry", "default"]);
        assert_eq!((run.cwd.as_str(), run.user.as_str()), ("/srv", "web"));
    }

    #[test]
    fn a_removed_variable_stays_only_if_the_spec_sets_it() {
        let spec = spec(r#"{"image":"a","env":{"B":"own"},"process":{"unset_env":["A","B"]}}"#);
        assert_eq!(effective(&image(), &spec).unwrap().env, [("B".into(), "own".into())].into());
    }

    #[test]
    fn a_command_replaces_the_arguments_and_an_entry_point_replaces_both() {
        let run = |json| effective(&image(), &spec(json)).unwrap().args;
        assert_eq!(run(r#"{"image":"a","command":["x"]}"#), ["/entry", "x"]);
        assert_eq!(run(r#"{"image":"a","entrypoint":["/bin/sh"]}"#), ["/bin/sh"]);
        assert_eq!(
            run(r#"{"image":"a","entrypoint":["/bin/sh"],"command":["-c","id"]}"#),
            ["/bin/sh", "-c", "id"]
        );
        assert_eq!(run(r#"{"image":"a","entrypoint":[],"command":["ls"]}"#), ["ls"]);
    }

    #[test]
    fn the_environment_is_merged_entry_by_entry() {
        let run =
            effective(&image(), &spec(r#"{"image":"a","env":{"B":"spec","C":"spec"},"cwd":"/"}"#)).unwrap();
        let env: Vec<_> = run.env.iter().map(|(k, v)| format!("{k}={v}")).collect();
        assert_eq!(env, ["A=image", "B=spec", "C=spec"]);
        assert_eq!(run.cwd, "/");
    }

    #[test]
    fn the_stop_signal_and_volumes_of_an_image_are_used() {
        let mut image = image();
        let run = |image: &ImageConfig| effective(image, &spec(r#"{"image":"a"}"#)).unwrap();
        (image.stop_signal, image.volumes) = ("SIGINT".into(), vec!["/data".into()]);
        assert_eq!((run(&image).stop_signal, run(&image).volumes), (Some(2), vec!["/data".to_owned()]));
        for usual in ["", "SIGTERM", "15", "SIGNONSENSE"] {
            image.stop_signal = usual.into();
            assert_eq!(run(&image).stop_signal, None, "{usual:?}");
        }
    }

    #[test]
    fn fields_of_the_spec_override_the_health_check_of_the_image() {
        let mut image = image();
        let check = |image: &ImageConfig, json| health(image, &spec(json));
        assert_eq!(
            check(&image, r#"{"image":"a","health":{"retries":2}}"#),
            None,
            "neither image nor spec names a command"
        );
        let own = check(&image, r#"{"image":"a","env":{"C":"c"},"health":{"command":["ok"]}}"#).unwrap();
        assert_eq!(
            (own.interval_ms, own.timeout_ms, own.retries, own.start_period_ms),
            (30_000, 30_000, 3, 0)
        );
        assert_eq!((own.command.user.as_str(), own.command.env.len()), ("web", 3));
        let brought = HealthSpec {
            command: Some(vec!["look".into()]),
            interval_ms: Some(5_000),
            start_period_ms: Some(7),
            ..HealthSpec::default()
        };
        image.health = Some(brought);
        let mixed = check(&image, r#"{"image":"a","health":{"interval_ms":900,"retries":1}}"#).unwrap();
        assert_eq!(mixed.command.args, ["look"]);
        assert_eq!((mixed.interval_ms, mixed.retries, mixed.start_period_ms), (900, 1, 7));
        assert_eq!(check(&image, r#"{"image":"a","health":{"command":[]}}"#), None);
    }

    #[test]
    fn without_a_command_a_shell_runs_on_the_console() {
        assert_eq!(effective(&ImageConfig::default(), &spec(r#"{"image":"a","env":{"A":"b"}}"#)), None);
    }
}
