//! All details of a container.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, State};
use blixard_api::health::HealthSpec;
use blixard_api::image::ImageConfig;
use blixard_api::moment;
use blixard_api::placement::RestartWhen;
use blixard_api::vm::{Phase, ReasonCode, VmView};
use serde_json::{Map, Value, json};

use super::describe::{self, Surroundings};
use crate::compose::BRIDGE;
use crate::container::{self, Container, join};
use crate::error::Result;
use crate::gateway::Shared;
use crate::networks::network::NEVER;

/// The members of `HostConfig` that clients expect even if they are empty, by their empty values.
const NULL: &str = "Binds CapAdd CapDrop Dns DnsOptions DnsSearch ExtraHosts GroupAdd Links SecurityOpt Ulimits \
    VolumesFrom Devices DeviceRequests DeviceCgroupRules PidsLimit";
const FALSE: &str = "Privileged PublishAllPorts ReadonlyRootfs";
const ZERO: &str = "CpuShares CpuPeriod CpuQuota MemoryReservation MemorySwap OomScoreAdj ShmSize";
const EMPTY: &str = "CgroupParent CpusetCpus CpusetMems IpcMode PidMode UTSMode UsernsMode VolumeDriver";

pub async fn inspect(State(gateway): Shared, Path(name): Path<String>) -> Result<Json<Value>> {
    let (container, around) =
        tokio::try_join!(Container::find(&gateway, &name), Surroundings::read(&gateway))?;
    let (vm, (image_id, image)) = (&container.vm, around.image(&container));
    let (entrypoint, arguments) = describe::command(&container, image);
    let mut words = entrypoint.iter().chain(arguments);
    let execs = gateway.memory.execs.ids(vm.id);
    Ok(Json(json!({
        "Id": container.id,
        "Name": format!("/{}", vm.name),
        "Created": moment::show(vm.created_at_ms),
        "Path": words.next(),
        "Args": Vec::from_iter(words),
        "State": state(&container),
        "Image": image_id,
        "Driver": "erofs", "Platform": "linux", "LogPath": "",
        "ExecIDs": (!execs.is_empty()).then_some(execs),
        "Config": config(&container, image),
        "HostConfig": host_config(&container),
        "Mounts": describe::mounts(&container),
        "NetworkSettings": network_settings(&container, image, &around),
    })))
}

fn state(container: &Container) -> Value {
    let (vm, state, run) = (&container.vm, container.state(), container.run().unwrap_or_default());
    let time = |ms: Option<u64>| ms.map_or(NEVER.into(), moment::show);
    let failure = vm.reason.clone().filter(|_| vm.phase == Phase::Failed);
    let mut all = json!({
        "Status": state.word(), "Running": state.is_running(),
        "Paused": state == container::State::Paused,
        "Restarting": state == container::State::Restarting,
        "Dead": state == container::State::Dead,
        "OOMKilled": vm.has_reason(ReasonCode::OutOfMemory),
        "Pid": 0, "ExitCode": run.exit_code,
        "Error": vm.unknown.as_ref().map(ToString::to_string).or(failure).unwrap_or_default(),
        "StartedAt": time(run.started_at_ms), "FinishedAt": time(run.ended_at_ms),
    });
    if let Some(word) = describe::health_word(container) {
        // The cluster keeps the output of the check that has changed the state.
        let output =
            vm.health.iter().filter(|it| !it.output.is_empty()).map(|it| json!({ "Output": it.output }));
        join(&mut all, json!({ "Health": { "Status": word, "Log": Vec::from_iter(output) } }));
    }
    all
}

fn config(container: &Container, image: &ImageConfig) -> Value {
    let (Container { vm, record, .. }, spec) = (container, container.vm.present_spec());
    let (entrypoint, arguments) = describe::command(container, image);
    let inherited = image.env.iter().filter(|(name, _)| !spec.process.unset_env.contains(*name));
    let env = BTreeMap::from_iter(inherited.chain(&spec.env));
    let variables = env.iter().map(|(name, value)| format!("{name}={value}"));
    let set = |keys: Vec<String>| {
        (!keys.is_empty()).then(|| Map::from_iter(keys.into_iter().map(|it| (it, json!({})))))
    };
    let exposed =
        describe::openings(container, image).into_iter().map(|it| format!("{}/{}", it.port, it.protocol));
    let anonymous = container.mounts().filter(|it| record.anonymous.contains(&it.volume)).map(|it| &it.path);
    let stop_signal = spec.process.stop_signal.as_ref().unwrap_or(&image.stop_signal);
    let mut all = json!({
        "Hostname": vm.attachments.hostname.as_ref().unwrap_or(&vm.name),
        "Domainname": vm.attachments.domainname.as_deref().unwrap_or_default(),
        "User": spec.user.as_ref().unwrap_or(&image.user),
        "WorkingDir": spec.cwd.as_ref().unwrap_or(&image.cwd),
        "AttachStdin": record.attach_stdin, "AttachStdout": record.attach_stdout, "AttachStderr": record.attach_stderr,
        "Tty": container.has_terminal(), "StdinOnce": record.stdin_once,
        "OpenStdin": spec.process.stdin_open || spec.stdio == blixard_api::vm::Stdio::Console,
        "Env": Vec::from_iter(variables.chain(spec.process.unset_env.iter().cloned())),
        "Entrypoint": (!entrypoint.is_empty()).then_some(entrypoint),
        "Cmd": (!arguments.is_empty()).then_some(arguments),
        "Image": spec.image, "Labels": container.labels(), "OnBuild": null,
        "Volumes": set(anonymous.chain(&vm.attachments.anonymous).chain(&image.volumes).cloned().collect()),
    });
    let optional = json!({
        "ExposedPorts": set(exposed.collect()),
        "StopSignal": (!stop_signal.is_empty()).then_some(stop_signal),
        "StopTimeout": spec.stop_grace_ms.map(|ms| ms / 1000),
        "Healthcheck": health_check(spec.health.as_ref(), image.health.as_ref()),
    });
    blixard_api::update::merge(&mut all, optional);
    all
}

fn health_check(own: Option<&HealthSpec>, of_image: Option<&HealthSpec>) -> Option<Value> {
    let both = || own.into_iter().chain(of_image);
    let words = both().find(|it| it.kinds() > 0)?.command.iter().flatten();
    let test = match Vec::from_iter(words.map(String::as_str)).as_slice() {
        [] if both().any(HealthSpec::connects) => Vec::new(),
        [] => vec!["NONE"],
        ["/bin/sh", "-c", line] => vec!["CMD-SHELL", line],
        words => [&["CMD"], words].concat(),
    };
    let ns = |of: fn(&HealthSpec) -> Option<u64>| both().find_map(of).map(|ms| ms.saturating_mul(1_000_000));
    Some(json!({
        "Test": test, "Retries": both().find_map(|it| it.retries),
        "Interval": ns(|it| it.interval_ms), "Timeout": ns(|it| it.timeout_ms),
        "StartPeriod": ns(|it| it.start_period_ms), "StartInterval": ns(|it| it.start_interval_ms),
    }))
}

/// What the VM has, below what its client has asked for.
fn host_config(container: &Container) -> Value {
    let vm: &VmView = &container.vm;
    let policy = match vm.spec.restart.when {
        RestartWhen::Always => "always",
        RestartWhen::OnFailure => "on-failure",
        _ => "no",
    };
    let mut all = json!({
        "NetworkMode": describe::network_mode(container), "PortBindings": {}, "Runtime": "blixard",
        "LogConfig": { "Type": "json-file", "Config": {} },
        "RestartPolicy": { "Name": policy, "MaximumRetryCount": vm.spec.restart.limit.unwrap_or(0) },
        "AutoRemove": vm.spec.auto_remove.is_some(), "ConsoleSize": [0, 0],
        "Memory": u64::from(vm.spec.memory_mib) << 20, "NanoCpus": u64::from(vm.spec.vcpus) * 1_000_000_000,
    });
    for (names, empty) in [(NULL, Value::Null), (FALSE, json!(false)), (ZERO, json!(0)), (EMPTY, json!(""))] {
        join(&mut all, names.split_whitespace().map(|name| (name, empty.clone())).collect());
    }
    let mut stated = container.record.host.clone();
    stated.retain(|name, value| name != "NetworkMode" || value != "default");
    if let Some(Value::Object(log)) = stated.get_mut("LogConfig") {
        log.retain(|_, value| value != "");
    }
    join(&mut all, stated.into());
    all
}

fn network_settings(container: &Container, image: &ImageConfig, around: &Surroundings) -> Value {
    let mut ports = BTreeMap::<String, Option<Vec<Value>>>::new();
    for it in describe::openings(container, image).into_iter().filter(|_| container.state().is_running()) {
        let bindings = ports.entry(format!("{}/{}", it.port, it.protocol)).or_default();
        if let Some((address, port)) = it.published {
            bindings.get_or_insert_default().push(json!({ "HostIp": address, "HostPort": port.to_string() }));
        }
    }
    let endpoints = around.endpoints(container);
    // Docker's API repeats the default network's values here.
    let old = |name: &str, empty: Value| {
        endpoints.get(BRIDGE).and_then(|it| it.get(name)).cloned().unwrap_or(empty)
    };
    json!({
        "Ports": ports, "IPAddress": old("IPAddress", json!("")), "Gateway": old("Gateway", json!("")),
        "IPPrefixLen": old("IPPrefixLen", json!(0)), "MacAddress": old("MacAddress", json!("")),
        "Networks": endpoints,
    })
}
