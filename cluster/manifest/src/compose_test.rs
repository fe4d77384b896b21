//! Compose files as people write them.

use blixard_api::application_spec::Until;
use blixard_api::limits::Limits;
use blixard_api::placement::RestartWhen;
use blixard_api::port_scope::PortScope;

use super::*;
use crate::model::inputs::{Choice, Inputs};
use crate::tree::yaml;

#[path = "compose_fields_test.rs"]
mod service_fields;
#[path = "compose_sizes_test.rs"]
mod service_sizes;

const WEB: &str = r#"
version: "3.8"
x-env: &env
  LOG_LEVEL: ${LOG_LEVEL:-info}
services:
  proxy:
    image: nginx:1.27
    container_name: proxy
    restart: unless-stopped
    ports:
      - 8080:80
      - target: 443
        published: "8443"
        protocol: tcp
        mode: host
    volumes:
      - ./nginx.conf:/etc/nginx/conf.d/default.conf:ro
    depends_on:
      - app
    networks: [front]
  app:
    build: .
    image: shop:${TAG:?set TAG}
    environment:
      <<: *env
      DATABASE_URL: "postgres://shop:$$ecret@db/shop"
    deploy:
      replicas: 2
      resources:
        limits: {cpus: '0.50', memory: 256M}
    healthcheck:
      test: ["CMD-SHELL", "wget -qO- localhost:8000 || exit 1"]
      interval: 1m30s
      retries: 5
    depends_on:
      db:
        condition: service_healthy
    networks: [front, back]
    mystery: 1
  db:
    image: postgres:17
    environment:
      - POSTGRES_PASSWORD=secret
    volumes:
      - db_data:/var/lib/postgresql/data
    healthcheck:
      test: pg_isready
    networks:
      back: {aliases: [database]}
    mystery: 2
  debug:
    image: busybox
    profiles: [debug]
networks:
  front:
  back:
volumes:
  db_data:
"#;

fn read_with(text: &str, profiles: &[&str]) -> Result<Wanted, Problem> {
    let profiles: Vec<String> = profiles.iter().map(|name| (*name).to_owned()).collect();
    let inputs = Inputs {
        choice: Choice { profiles, ..Choice::default() },
        files: vec![],
        folder: "/My_Shop".into(),
        variables: [("TAG".into(), "1.4".into())].into(),
        reading: Default::default(),
    };
    let model = Model::resolve(vec![("".into(), yaml(text)?)], inputs);
    read(&model.map_err(|error| problem(0, error.to_string()))?)
}

fn find<'a>(wanted: &'a Wanted, name: &str) -> &'a ComposeService {
    wanted.services.iter().find(|service| service.name == name).unwrap()
}

#[test]
fn a_typical_web_application_is_understood() {
    let wanted = read_with(WEB, &[]).unwrap();
    let names: Vec<&str> = wanted.services.iter().map(|service| service.name.as_str()).collect();
    assert_eq!((wanted.name.as_str(), names), ("my-shop", vec!["db", "app", "proxy"]));
    let (proxy, app, db) = (find(&wanted, "proxy"), find(&wanted, "app"), find(&wanted, "db"));
    assert_eq!(proxy.vms, ["proxy"]);
    let ports: Vec<_> = proxy.attachments.ports.iter().map(|port| (port.to_string(), port.scope)).collect();
    assert_eq!(ports, [("8080:80".to_owned(), None), ("8443:443".to_owned(), Some(PortScope::Host))]);
    assert!(proxy.files[0].read_only && proxy.files[0].from == "./nginx.conf");
    assert_eq!(proxy.spec.restart.when, RestartWhen::Always);
    assert_eq!(app.vms, ["my-shop-app-1", "my-shop-app-2"]);
    assert_eq!((app.spec.image.as_str(), app.spec.memory_mib, app.spec.vcpus), ("shop:1.4", 256, 1));
    assert_eq!(app.spec.env["DATABASE_URL"], "postgres://shop:$ecret@db/shop");
    assert_eq!(app.spec.env["LOG_LEVEL"], "info");
    assert_eq!(app.after[0].until, Until::Healthy);
    let health = app.spec.health.clone().unwrap();
    assert_eq!(
        (health.interval_ms, health.retries, health.command.unwrap().len()),
        (Some(90_000), Some(5), 3)
    );
    assert_eq!(db.attachments.mounts[0].volume, "my-shop-db-data");
    assert_eq!(db.attachments.aliases, ["db", "database"]);
}

#[test]
fn services_can_reach_each_other_where_each_vm_has_one_network() {
    let mut wanted = read_with(WEB, &[]).unwrap();
    assert!(crate::networks::lower(&mut wanted).contains(&"separate networks"));
    assert!(wanted.services.iter().all(|service| service.spec.network.as_deref() == Some("my-shop")));
    assert_eq!(wanted.networks.len(), 1);
    let apart = "services:\n  a: {image: a, networks: [x]}\n  b: {image: b}\nnetworks: {x: }";
    let wanted = read_with(apart, &[]).unwrap();
    assert_eq!(find(&wanted, "a").spec.network.as_deref(), Some("my-shop-x"));
    assert_eq!(find(&wanted, "b").spec.network.as_deref(), Some("my-shop"));
}

#[test]
fn unknown_fields_are_listed_once_with_their_position() {
    let warnings = read_with(WEB, &[]).unwrap().warnings;
    let about = |part: &str| warnings.iter().filter(|line| line.contains(part)).count();
    assert_eq!(about("mystery"), 1, "{warnings:?}");
    assert!(
        warnings
            .iter()
            .any(|line| line.contains("services.app.mystery is not known and left out (also in line 50)")),
        "{warnings:?}"
    );
}

#[test]
fn external_secrets_are_those_of_the_project() {
    let file = |target: &str| {
        let service = format!("{{image: a, secrets: [key, {{source: db, target: {target}}}]}}");
        format!(
            "services: {{web: {service}}}\nsecrets: {{key: {{external: true}}, db: {{external: true, name: db-2}}}}"
        )
    };
    let wanted = read_with(&file("db_password"), &[]).unwrap();
    let uses = serde_json::to_string(&find(&wanted, "web").attachments.secrets).unwrap();
    assert_eq!(uses, r#"[{"name":"key"},{"name":"db-2","file":"db_password"}]"#);
    let wanted = read_with(&file("/etc/password"), &[]).unwrap();
    assert_eq!(find(&wanted, "web").attachments.secrets[1].path.as_deref(), Some("/etc/password"));
}

#[test]
fn profiles_and_extended_services_are_followed() {
    assert!(read_with(WEB, &["debug"]).unwrap().services.iter().any(|service| service.name == "debug"));
    let text = "services:\n  base: {image: a, environment: {A: 1, B: 1}, ports: ['80']}\n  web:\n    extends: base\n    \
                environment: {B: 2}\n    ports: ['81']";
    let wanted = read_with(text, &[]).unwrap();
    let web = find(&wanted, "web");
    assert_eq!((web.spec.env["A"].as_str(), web.spec.env["B"].as_str()), ("1", "2"));
    assert_eq!((web.spec.image.as_str(), web.attachments.ports.len()), ("a", 2));
}

/// Forms that are less usual, with the line ends of Windows.
const FORMS: &str = r#"
name: Forms
services:
  My_App:
    image: "app"
    command: sh -c "echo 'a b' $$HOME"
    entrypoint: ["/entry"]
    environment: {PORT: 8080, DEBUG: true, RATE: 1.50, EMPTY: "", FROM_HERE: }
    ports: ["127.0.0.1:8001:8001", "5000-5002:5000-5002", "6060:6060/udp", 3000]
    expose: [3000]
    volumes:
      - type: volume
        source: data
        target: /data
        volume: {nocopy: true}
      - type: bind
        source: ./conf
        target: /conf
        read_only: true
        bind: {create_host_path: true}
      - data:/more:ro,z
      - /var/cache
    restart: on-failure:3
    extra_hosts: ["host.docker.internal:host-gateway", "other=192.0.2.1"]
    depends_on:
      db: {condition: service_healthy, restart: true, required: true}
    ulimits: {nofile: {soft: 20000, hard: 40000}}
    logging: {driver: json-file, options: {max-size: 10m}}
    user: 1000:1000
    mem_limit: 1g
    cpus: 1.5
    stop_grace_period: 1m
  db:
    image: postgres
    restart: "no"
    labels: [com.example.a=b]
    healthcheck:
      test: ["CMD-SHELL", "pg_isready -U $${POSTGRES_USER}"]
      start_period: 10s
      start_interval: 1s
volumes:
  data: {driver: local}
"#;

#[test]
fn less_common_forms_and_windows_line_endings_are_accepted() {
    let wanted = read_with(&FORMS.replace('\n', "\r\n"), &[]).unwrap();
    let (app, db) = (find(&wanted, "My_App"), find(&wanted, "db"));
    assert_eq!(
        (wanted.name.as_str(), app.vms.as_slice()),
        ("forms", ["forms-my-app-1".to_owned()].as_slice())
    );
    assert_eq!(app.spec.command.clone().unwrap(), ["sh", "-c", "echo 'a b' $HOME"]);
    let env: Vec<String> = app.spec.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
    assert_eq!(env, ["DEBUG=true", "EMPTY=", "PORT=8080", "RATE=1.5"]);
    assert_eq!((app.attachments.ports.len(), app.attachments.mounts.len(), app.files.len()), (4, 2, 1));
    assert_eq!((app.spec.restart.limit, app.attachments.hosts.len()), (Some(3), 2));
    let test = db.spec.health.clone().unwrap().command.unwrap();
    assert_eq!(test, ["/bin/sh", "-c", "pg_isready -U ${POSTGRES_USER}"]);
}

#[test]
fn compose_settings_with_an_equivalent_for_vms_are_converted() {
    let text = "services:\n  web:\n    build: {context: .}\n    links: ['db:database']\n    \
                sysctls: {net.core.somaxconn: 1024, vm.list: '1 2'}\n    tmpfs: /run\n    \
                deploy: {restart_policy: {max_attempts: 4}}\n    blkio_config: {weight: 300}\n    \
                x-disk_bps: 50MB\n    x-disk_iops: none\n    x-net_bps: 8Mbit\n  db: {image: postgres}";
    let wanted = read_with(text, &[]).unwrap();
    let (web, db) = (find(&wanted, "web"), find(&wanted, "db"));
    assert!(web.builds && web.spec.image == "my-shop-web");
    assert_eq!(db.attachments.aliases, ["db"]);
    assert_eq!(web.attachments.links["database"], "db");
    assert_eq!(web.spec.process.sysctls.values().collect::<Vec<_>>(), ["1024", "1 2"]);
    assert_eq!(web.spec.stdio, blixard_api::vm::Stdio::Recorded);
    assert_eq!((web.spec.restart.when, web.spec.restart.limit), (RestartWhen::Always, Some(4)));
    let limits = Limits { disk_bps: Some(50 << 20), disk_iops: None, net_bps: Some(1_000_000) };
    assert_eq!(web.attachments.limits, limits);
    let part = "blkio_config is left out: limits of a VM are for reads and writes together";
    assert!(wanted.warnings.iter().any(|line| line.contains(part)), "{:?}", wanted.warnings);
}

#[test]
fn some_services_are_chosen_with_those_that_they_depend_on() {
    let mut wanted = read_with(WEB, &[]).unwrap();
    wanted.select(&["app".into()]).unwrap();
    let names: Vec<&str> = wanted.services.iter().map(|service| service.name.as_str()).collect();
    assert_eq!(
        (names, Vec::from_iter(wanted.inactive.keys().cloned()).as_slice()),
        (vec!["db", "app"], &["debug".to_owned(), "proxy".into()][..])
    );
    assert!(wanted.select(&["nope".into()]).unwrap_err().contains("there are db, app"));
    let app = wanted.services.iter_mut().find(|service| service.name == "app").unwrap();
    app.scale(3).unwrap();
    assert_eq!(app.vms, ["my-shop-app-1", "my-shop-app-2", "my-shop-app-3"]);
}

/// The application, if all its services can be applied.
fn accepted(text: &str) -> Result<Wanted, Problem> {
    let wanted = read_with(text, &[])?;
    let refusal = wanted.services.iter().find_map(|service| service.refusals.first().cloned());
    refusal.map_or(Ok(wanted), |(line, text)| Err(problem(line, text)))
}

#[test]
fn settings_that_cannot_be_ignored_safely_are_refused_with_the_reason() {
    for (text, part) in [
        ("services:\n  a:\n    command: x", "no image"),
        ("services:\n  a: {image: a, network_mode: host}", "`ports: ["),
        ("services:\n  a: {image: a, devices: [/dev/kvm]}", "devices of the host"),
        ("services:\n  a: {image: a, gpus: all}", "devices of the host"),
        ("services:\n  a: {image: a}\n  b: {image: a, network_mode: 'service:a'}", "here from a"),
        ("services:\n  a: {image: a, volumes: ['data:/data']}", "add it under `volumes`"),
        ("services:\n  a: {image: a, networks: [x]}", "add it under `networks`"),
        ("services:\n  a: {image: '${NO:?}'}", "has to be set"),
        ("services:\n  a: {extends: a, image: a}", "circle"),
    ] {
        let error = accepted(text).unwrap_err();
        assert!(error.message.contains(part), "{text}: {error}");
    }
}

#[test]
fn enable_ipv6_asks_for_ipv6_names() {
    let networks = "{six: {enable_ipv6: true}, four: {enable_ipv6: false}, odd: {enable_ipv6: x}}";
    for (used, expected) in [
        ("default", None),
        ("six", Some(true)),
        ("four", Some(false)),
        ("odd", None),
        ("four, six", Some(false)),
    ] {
        let file = format!("services: {{a: {{image: a, networks: [{used}]}}}}\nnetworks: {networks}");
        let mut wanted = read_with(&file, &[]).unwrap();
        assert_eq!(wanted.networks[0].ipv6_names, expected, "{used}");
        if used.contains("six") {
            crate::networks::lower(&mut wanted);
            assert_eq!(wanted.networks[0].ipv6_names, Some(true), "one network for {used}");
        }
    }
}
