//! The sizes that services of compose files get.

use blixard_api::application_spec::ServiceSpec;
use blixard_api::sizes::{Defaults, Sizes};
use blixard_api::vm::VmSpec;

use super::read_with;

fn service(fields: &str) -> Result<ServiceSpec, String> {
    let wanted =
        read_with(&format!("services:\n  a: {{image: a, {fields}}}"), &[]).map_err(|it| it.message)?;
    Ok(wanted.services[0].base.clone())
}

/// The specification in a cluster with this default memory.
fn resolved(fields: &str, memory_mib: Option<u32>, known: Option<&VmSpec>) -> VmSpec {
    let effective = Sizes { memory_mib, ..Sizes::default() };
    let defaults = Defaults { effective, estimate_mib_max: Some(8000), ..Defaults::default() };
    let mut service = service(fields).unwrap();
    service.spec.resolve_sizes(&service.attachments, Some(&defaults), known);
    service.spec
}

#[test]
fn limits_set_sizes_and_needs_only_raise_the_default() {
    for (fields, vcpus, memory_mib) in [
        ("mem_limit: 0, cpus: 0, cpu_quota: -1", 1, 1024),
        ("mem_limit: 0.3G, cpus: 64", 32, 308),
        ("mem_limit: 16m, cpu_count: 3", 3, 128),
        ("cpu_quota: 75000, cpu_period: 50000", 2, 1024),
        ("deploy: {resources: {reservations: {memory: 20M, cpus: '0.1'}}}", 1, 1024),
        ("mem_reservation: 2g, deploy: {resources: {reservations: {cpus: 2}}}", 2, 2048),
        ("mem_limit: 300m, deploy: {resources: {reservations: {memory: 200M}}}", 1, 300),
        ("environment: {JAVA_OPTS: -Xms512m -Xmx1g}", 1, 1664),
        ("environment: {MAX_HEAP_SIZE: 2G, CHEAP_STORAGE: 9G}", 1, 3200),
        ("command: node --max-old-space-size=2048 app.js", 1, 3200),
        ("command: --innodb-buffer-pool-size=2G", 1, 3200),
        ("command: postgres -c shared_buffers=1GB", 1, 1664),
        ("command: postgres -c shared_buffers=131072", 1, 1664),
        ("command: java -Xmx99g", 1, 8000),
        ("command: java -Xmx1g, mem_limit: 1100m", 1, 1100),
        ("shm_size: 2gb", 1, 2432),
        ("x-blixard: {memory: 96M, vcpus: 4}, mem_limit: 1g, cpus: 1", 4, 96),
    ] {
        let spec = resolved(fields, Some(1024), None);
        assert_eq!((spec.vcpus, spec.memory_mib, spec.disk_grows()), (vcpus, memory_mib, true), "{fields}");
    }
}

#[test]
fn a_new_default_changes_no_vm_that_exists() {
    let memory = |known: &VmSpec| resolved("", Some(2048), Some(known)).memory_mib;
    assert_eq!(memory(&resolved("", Some(1024), None)), 1024);
    assert_eq!(memory(&VmSpec { default_sizes: Sizes::default(), ..resolved("", None, None) }), 512);
    assert_eq!(memory(&resolved("mem_limit: 200m", Some(1024), None)), 2048, "the limit was removed");
}

#[test]
fn the_extension_sets_what_docker_has_no_field_for() {
    for fields in ["x-blixard: {disk: 20G}", "x-disk: 20G", "storage_opt: {size: 20G}"] {
        let spec = resolved(fields, None, None);
        assert_eq!((spec.disk_mib, spec.disk_grows()), (20 << 10, false), "{fields}");
    }
    let own = service("x-blixard: {kernel: lts, constraints: [zone=a], disk_iops: 500}").unwrap();
    assert_eq!((own.spec.kernel.as_deref(), own.spec.placement.constraints.len()), (Some("lts"), 1));
    assert_eq!(own.attachments.limits.disk_iops, Some(500));
    assert!(service("x-blixard: {disks: 1G}").unwrap_err().contains("did you mean \"disk\""));
}

#[test]
fn the_extension_names_the_storage_of_a_service_and_of_a_volume() {
    let text = "services:\n  a: {image: a, x-blixard: {storage: ceph}, volumes: ['data:/a', 'cache:/b']}\n\
                volumes: {data: {}, cache: {x-blixard: {storage: local}}}";
    let wanted = read_with(text, &[]).map_err(|it| it.message).unwrap();
    let ServiceSpec { spec, attachments, .. } = &wanted.services[0].base;
    let of_mounts: Vec<_> = attachments.mounts.iter().map(|mount| mount.storage.as_deref()).collect();
    assert_eq!((spec.storage.as_deref(), of_mounts), (Some("ceph"), vec![None, Some("local")]));
    let with_driver = read_with(&text.replace("data: {}", "data: {driver: rexray/rbd}"), &[]);
    assert!(format!("{with_driver:?}").contains("blixard storage add"));
    assert!(service("x-blixard: {storage: 'a b'}").unwrap_err().contains("lower-case"));
}
