//! The settings that the image of a VM gets.

use std::time::Duration;

use blixard_api::health::HealthSpec;
use blixard_api::image::ImageConfig;
use blixard_api::upgrade::spelling;
use blixard_api::vm::VmSpec;
use blixard_images::Healthcheck;

/// The settings with which a new VM runs the same workload as one with this image and specification.
pub fn of_vm(mut image: ImageConfig, spec: &VmSpec) -> ImageConfig {
    // The older spelling has the data for cloud-init among the variables.
    let spec = spelling::typed(spec);
    if let Some(entrypoint) = spec.entrypoint {
        (image.entrypoint, image.command) = (entrypoint, Vec::new());
    }
    image.env.retain(|name, _| !spec.process.unset_env.contains(name));
    image.env.extend(spec.env);
    let health = match spec.health.filter(|health| !health.connects()) {
        Some(ours) => Some(merged(ours, image.health.unwrap_or_default())),
        None => image.health,
    };
    ImageConfig {
        command: spec.command.unwrap_or(image.command),
        cwd: spec.cwd.unwrap_or(image.cwd),
        user: spec.user.unwrap_or(image.user),
        stop_signal: spec.process.stop_signal.unwrap_or(image.stop_signal),
        health,
        ..image
    }
}

fn merged(ours: HealthSpec, theirs: HealthSpec) -> HealthSpec {
    HealthSpec {
        command: ours.command.or(theirs.command),
        interval_ms: ours.interval_ms.or(theirs.interval_ms),
        timeout_ms: ours.timeout_ms.or(theirs.timeout_ms),
        retries: ours.retries.or(theirs.retries),
        start_period_ms: ours.start_period_ms.or(theirs.start_period_ms),
        ..HealthSpec::default()
    }
}

/// The same settings in the form of an archive.
pub fn for_import(config: ImageConfig) -> blixard_images::ImageConfig {
    let health = |health: HealthSpec| {
        Some(Healthcheck {
            command: health.command?,
            interval: health.interval_ms.map(Duration::from_millis),
            timeout: health.timeout_ms.map(Duration::from_millis),
            start_period: health.start_period_ms.map(Duration::from_millis),
            retries: health.retries,
        })
    };
    blixard_images::ImageConfig {
        entrypoint: config.entrypoint,
        cmd: config.command,
        env: config.env.iter().map(|(name, value)| format!("{name}={value}")).collect(),
        cwd: config.cwd,
        user: config.user,
        exposed_ports: config.exposed_ports,
        volumes: config.volumes,
        labels: config.labels,
        stop_signal: Some(config.stop_signal),
        health: config.health.and_then(health),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn the_vm_overrules_its_image_and_its_data_for_cloud_init_stays_out() {
        let image = json!({
            "entrypoint": ["old"], "command": ["argument"], "env": {"A": "1", "B": "2"}, "user": "web",
            "health": {"command": ["check"], "retries": 5},
        });
        let spec = json!({
            "image": "i", "entrypoint": ["new"], "env": {"C": "3", "cloud-init.user-data": "password"},
            "cwd": "/srv", "process": {"unset_env": ["B"]}, "health": {"interval_ms": 500},
        });
        let wanted = json!({
            "entrypoint": ["new"], "env": {"A": "1", "C": "3"}, "user": "web", "cwd": "/srv",
            "health": {"command": ["check"], "retries": 5, "interval_ms": 500},
        });
        let found = of_vm(from_value(image).unwrap(), &from_value(spec).unwrap());
        assert_eq!(found, from_value(wanted).unwrap());
    }
}
