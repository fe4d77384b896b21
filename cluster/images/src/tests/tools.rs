//! Archives as common tools write them.

use serde_json::{Value, json};

use super::images::{Layout, config, digest, docker, gzip, one_image, zstd};
use super::*;

const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

/// Adds an image with one file, and returns its descriptor.
fn image_with(layout: &mut Layout, file: &str) -> Value {
    let layer = Tar::new().file(file, b"x").finish();
    layout.image(&config(std::slice::from_ref(&layer)), &[layer])
}

fn on(mut descriptor: Value, architecture: &str, variant: &str) -> Value {
    descriptor["platform"] = json!({"os": "linux", "architecture": architecture, "variant": variant});
    descriptor
}

fn named(mut descriptor: Value, name: &str) -> Value {
    let tag = name.rsplit(':').next().unwrap();
    descriptor["annotations"] =
        json!({"io.containerd.image.name": name, "org.opencontainers.image.ref.name": tag});
    descriptor
}

fn nest(layout: &mut Layout, manifests: &[Value]) -> Value {
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": manifests}).to_string();
    layout.blob(INDEX, index.as_bytes())
}

/// Adds a manifest of something that is no image.
fn artifact(layout: &mut Layout, config: (&str, &[u8]), layer: &str) -> Value {
    let config = layout.blob(config.0, config.1);
    let layer = layout.blob(layer, b"{\"payload\":\"\"}");
    let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [layer]});
    layout.blob(MANIFEST, manifest.to_string().as_bytes())
}

/// Signatures, attestations and lists of components of cosign, Docker and BuildKit.
fn artifacts(layout: &mut Layout) -> Vec<Value> {
    let empty = ("application/vnd.oci.empty.v1+json", b"{}".as_slice());
    let old =
        br#"{"architecture":"","os":"","config":{},"rootfs":{"type":"layers","diff_ids":["sha256:00"]}}"#;
    let unknown =
        br#"{"architecture":"unknown","os":"unknown","config":{},"rootfs":{"type":"layers","diff_ids":[]}}"#;
    let image = "application/vnd.oci.image.config.v1+json";
    let mut attestation = artifact(layout, (image, unknown), "application/vnd.in-toto+json");
    attestation["platform"] = json!({"os": "unknown", "architecture": "unknown"});
    attestation["annotations"] = json!({"vnd.docker.reference.type": "attestation-manifest"});
    vec![
        artifact(layout, (image, old), "application/vnd.dev.cosign.simplesigning.v1+json"),
        artifact(layout, empty, "application/vnd.dev.sigstore.bundle.v0.3+json"),
        artifact(layout, (image, old), "text/spdx+json"),
        artifact(layout, ("application/vnd.cncf.helm.config.v1+json", b"{}"), "application/x.tar+gzip"),
        attestation,
    ]
}

fn has(paths: &Paths, path: &str) -> bool {
    paths.contains_key(path.as_bytes())
}

#[test]
fn ko_and_buildpacks_write_absolute_paths() {
    let layers = [
        Tar::new().directory("/").directory("/ko-app").file("/ko-app/app", b"x").file("/old", b"x").finish(),
        Tar::new().file("/.wh.old", b"").hardlink("/cnb/process/web", "/ko-app/app").finish(),
    ];
    let paths = import(&one_image(&config(&layers), &layers));
    assert_eq!(paths[b"cnb/process/web".as_slice()].nid, paths[b"ko-app/app".as_slice()].nid);
    assert!(!has(&paths, "old"));
}

#[test]
fn signatures_and_attestations_beside_an_image_are_left_out() {
    let mut layout = Layout::new();
    let mut manifests = artifacts(&mut layout);
    manifests.insert(2, image_with(&mut layout, "app"));
    layout.manifests = manifests.clone();
    assert!(has(&import(&layout.finish()), "app"));
    // BuildKit puts them into one index with the image.
    let mut layout = Layout::new();
    artifacts(&mut layout);
    image_with(&mut layout, "app");
    let index = nest(&mut layout, &manifests);
    layout.manifests.push(index);
    assert!(has(&import(&layout.finish()), "app"));
}

#[test]
fn an_archive_with_only_a_signature_is_refused_as_such() {
    let mut layout = Layout::new();
    layout.manifests = artifacts(&mut layout);
    let text = refusal(&layout.finish());
    assert!(text.contains("no image") && text.contains("signatures"), "{text}");
}

#[test]
fn the_lowest_amd64_level_is_chosen_in_any_order() {
    for is_nested in [false, true] {
        let mut layout = Layout::new();
        let platforms = [("arm64", "v8"), ("amd64", "v3"), ("x86_64", ""), ("amd64", "v2")];
        let manifests = platforms
            .map(|(architecture, variant)| on(image_with(&mut layout, architecture), architecture, variant));
        layout.manifests = if is_nested { vec![nest(&mut layout, &manifests)] } else { manifests.to_vec() };
        let paths = import(&layout.finish());
        assert!(has(&paths, "x86_64") && paths.len() == 2);
    }
}

#[test]
fn the_first_of_equal_entries_for_several_platforms_is_taken() {
    let mut layout = Layout::new();
    let manifests = ["first", "second"].map(|file| on(image_with(&mut layout, file), "amd64", ""));
    layout.manifests = vec![nest(&mut layout, &manifests)];
    assert!(has(&import(&layout.finish()), "first"));
}

#[test]
fn platforms_that_were_not_pulled_are_left_out() {
    let absent = json!({"mediaType": MANIFEST, "digest": format!("sha256:{}", "0".repeat(64)), "size": 1});
    let mut layout = Layout::new();
    let there = on(image_with(&mut layout, "app"), "amd64", "v2");
    layout.manifests = vec![on(absent.clone(), "amd64", ""), there, on(absent.clone(), "arm64", "")];
    assert!(has(&import(&layout.finish()), "app"));
    let mut layout = Layout::new();
    let there = on(image_with(&mut layout, "app"), "arm64", "");
    layout.manifests = vec![on(absent, "amd64", ""), there];
    let text = refusal(&layout.finish());
    assert!(text.contains("--platform linux/amd64"), "{text}");
}

/// Adds what `docker save` writes for older versions of Docker.
fn with_docker_list(mut layout: Layout, image: &Value, tags: &[&str]) -> Vec<u8> {
    let path = |descriptor: &Value| {
        format!("blobs/sha256/{}", descriptor["digest"].as_str().unwrap().trim_start_matches("sha256:"))
    };
    let layers: Vec<String> = image["layers"].as_array().unwrap().iter().map(path).collect();
    let list = json!([{"Config": path(&image["config"]), "RepoTags": tags, "Layers": layers}]);
    layout.tar = layout.tar.file("manifest.json", list.to_string().as_bytes());
    layout.finish()
}

#[test]
fn docker_saves_an_image_with_several_tags_as_one() {
    let layer = Tar::new().file("app", b"x").finish();
    let mut layout = Layout::new();
    let image = layout.image(&config(std::slice::from_ref(&layer)), std::slice::from_ref(&layer));
    layout.manifests = ["docker.io/library/app:1", "docker.io/library/app:latest"]
        .map(|name| named(image.clone(), name))
        .to_vec();
    assert!(has(&import(&layout.finish()), "app"));
}

#[test]
fn the_docker_list_decides_if_the_index_does_not() {
    let layer = Tar::new().file("app", b"x").finish();
    let mut layout = Layout::new();
    let config = config(std::slice::from_ref(&layer)).to_string();
    let parts = json!({
        "config": layout.blob("application/vnd.oci.image.config.v1+json", config.as_bytes()),
        "layers": [layout.blob("application/vnd.oci.image.layer.v1.tar", &layer)],
    });
    // The index names only a manifest that is not there.
    let absent = json!({"mediaType": MANIFEST, "digest": format!("sha256:{}", "0".repeat(64)), "size": 1});
    layout.manifests = vec![absent];
    assert!(has(&import(&with_docker_list(layout, &parts, &["app:1", "app:2"])), "app"));
}

#[test]
fn several_different_images_are_refused_with_their_names_and_the_next_step() {
    let mut layout = Layout::new();
    layout.manifests = ["web:1", "db:1"].map(|name| named(image_with(&mut layout, name), name)).to_vec();
    let text = refusal(&layout.finish());
    assert!(text.contains("db:1, web:1") && text.contains("docker save NAME"), "{text}");
}

#[test]
fn a_list_of_very_many_images_is_refused_at_once() {
    let list = vec![json!({"Config": "c.json", "RepoTags": null, "Layers": []}); 1001];
    let text = refusal(&Tar::new().file("manifest.json", json!(list).to_string().as_bytes()).finish());
    assert!(text.contains("more than 1000"), "{text}");
}

#[test]
fn archives_from_docker_before_1_10_are_imported() {
    let base = Tar::new().file("base", b"x").file("old", b"x").finish();
    let top = Tar::new().file("top", b"x").file(".wh.old", b"").finish();
    let meta = json!({"id": "t", "parent": "b", "os": "linux", "architecture": "amd64", "config": {"Cmd": ["/top"]}});
    let archive = Tar::new()
        .file("b/VERSION", b"1.0")
        .file("b/json", br#"{"id": "b"}"#)
        .file("b/layer.tar", &base)
        .file("t/VERSION", b"1.0")
        .file("t/json", meta.to_string().as_bytes())
        .file("t/layer.tar", &top)
        .file("repositories", br#"{"app": {"latest": "t", "1": "t"}}"#)
        .finish();
    let (imported, paths, _) = import_with(&Limits::default(), &archive).unwrap();
    assert_eq!(imported.config.cmd, ["/top"]);
    assert!(has(&paths, "base") && has(&paths, "top") && !has(&paths, "old"));
}

#[test]
fn kaniko_names_blobs_by_digest_and_compresses_layers() {
    let layer = Tar::new().file("app", b"x").finish();
    let text = config(std::slice::from_ref(&layer)).to_string();
    let name = format!("sha256:{}", digest(text.as_bytes()));
    let list = json!([{"Config": name, "RepoTags": ["app:1"], "Layers": ["1.tar.gz"]}]).to_string();
    let with = |config: &[u8]| {
        let tar = Tar::new().file(&name, config).file("1.tar.gz", &gzip(&layer));
        tar.file("manifest.json", list.as_bytes()).finish()
    };
    assert!(has(&import(&with(text.as_bytes())), "app"));
    assert!(refusal(&with(b"{}")).contains("does not have the digest"));
}

#[test]
fn nix_writes_dots_or_slashes_before_paths_and_links_across_layers() {
    let layers = [
        Tar::new().directory("/nix").directory("/nix/store").file("/nix/store/a-lib/lib.so", b"x").finish(),
        Tar::new().directory("./").hardlink("./nix/store/b-app/lib.so", "./nix/store/a-lib/lib.so").finish(),
    ];
    let paths = import(&docker(&config(&layers), &layers));
    assert_eq!(paths[b"nix/store/b-app/lib.so".as_slice()].links, 2);
}

/// Imports an image with these settings. Nix copies them from the user's expression without a check.
fn with_settings(settings: Value) -> crate::ImageConfig {
    let layers = [Tar::new().file("/nix/store/a-app/bin/app", b"x").finish()];
    let mut config = config(&layers);
    config["config"] = settings;
    import_with(&Limits::default(), &docker(&config, &layers)).unwrap().0.config
}

#[test]
fn a_command_or_entry_point_that_is_a_string_is_one_word() {
    let found = with_settings(json!({"Entrypoint": "/bin/app", "Cmd": "two words"}));
    assert_eq!(found.entrypoint, ["/bin/app"]);
    assert_eq!(found.cmd, ["two words"]);
    assert_eq!(with_settings(json!({"Entrypoint": null, "Cmd": null})), crate::ImageConfig::default());
}

#[test]
fn the_names_of_settings_may_have_any_case_and_labels_and_volumes_keep_theirs() {
    let found = with_settings(json!({
        "EntryPoint": ["/bin/app"], "cmd": ["-v"], "env": ["A=b"], "workingDir": "/Srv", "USER": "web",
        "exposedPorts": {"80/tcp": {}}, "volumes": {"/Data": {}}, "labels": {"Name": "App"},
        "stopSignal": "SIGQUIT", "HealthCheck": {"test": ["CMD", "/check"], "startPeriod": 5},
    }));
    let expected = crate::ImageConfig {
        entrypoint: vec!["/bin/app".into()],
        cmd: vec!["-v".into()],
        env: vec!["A=b".into()],
        cwd: "/Srv".into(),
        user: "web".into(),
        exposed_ports: vec!["80/tcp".into()],
        volumes: vec!["/Data".into()],
        labels: [("Name".to_owned(), "App".to_owned())].into(),
        stop_signal: Some("SIGQUIT".into()),
        health: Some(crate::Healthcheck {
            command: vec!["/check".into()],
            start_period: Some(std::time::Duration::from_nanos(5)),
            ..Default::default()
        }),
    };
    assert_eq!(found, expected);
    assert_eq!(with_settings(json!({"Cmd": ["first"], "cmd": ["later"]})).cmd, ["later"]);
    assert_eq!(with_settings(Value::Null), crate::ImageConfig::default());
}

#[test]
fn layers_of_several_members_and_frames_are_whole() {
    let layer = Tar::new().file("first", &[1; 3000]).file("second", &[2; 3000]).finish();
    let (start, end) = layer.split_at(2000);
    // estargz has a member for each file, and an empty one at the end.
    let stargz = [gzip(start), gzip(end), gzip(b"")].concat();
    // zstd:chunked has its table of contents in a frame to be skipped.
    let table = [&[0x50, 0x2a, 0x4d, 0x18, 4, 0, 0, 0], b"list".as_slice()].concat();
    let chunked = [zstd(start), zstd(end), table].concat();
    for packed in [stargz, chunked] {
        let paths = import(&one_image(&config(std::slice::from_ref(&layer)), &[packed]));
        assert_eq!(paths[b"second".as_slice()].data, [2; 3000]);
    }
}

#[test]
fn an_oci_layout_may_be_packed_with_its_parent_folder() {
    let mut tar = Tar::new();
    let layer = Tar::new().file("app", b"x").finish();
    let archive = one_image(&config(std::slice::from_ref(&layer)), &[layer]);
    for entry in ::tar::Archive::new(archive.as_slice()).entries().unwrap() {
        let mut entry = entry.unwrap();
        let (path, mut bytes) = (entry.path().unwrap().to_str().unwrap().to_owned(), vec![]);
        entry.read_to_end(&mut bytes).unwrap();
        tar = tar.file(&format!("my-image/{path}"), &bytes);
    }
    let paths = import(&tar.finish());
    assert!(has(&paths, "app") && paths.len() == 2);
}

#[test]
fn a_folder_written_by_skopeo_can_be_imported() {
    let layer = Tar::new().file("app", b"x").finish();
    let (config, packed) = (config(std::slice::from_ref(&layer)).to_string(), gzip(&layer));
    let manifest = json!({
        "schemaVersion": 2,
        "config": {"mediaType": "application/vnd.docker.container.image.v1+json", "size": config.len(),
            "digest": format!("sha256:{}", digest(config.as_bytes()))},
        "layers": [{"mediaType": "application/vnd.docker.image.rootfs.diff.tar.gzip", "size": packed.len(),
            "digest": format!("sha256:{}", digest(&packed))}],
    });
    let archive = Tar::new()
        .file("./version", b"Directory Transport Version: 1.1\n")
        .file(&format!("./{}", digest(config.as_bytes())), config.as_bytes())
        .file(&format!("./{}", digest(&packed)), &packed)
        .file("./manifest.json", manifest.to_string().as_bytes())
        .finish();
    let paths = import(&archive);
    assert!(has(&paths, "app") && paths.len() == 2);
}

#[test]
fn unsupported_archives_are_named() {
    let mut layout = Layout::new();
    let image = json!({"mediaType": MANIFEST, "digest": format!("sha512:{}", "0".repeat(128)), "size": 1});
    layout.manifests = vec![image];
    assert!(refusal(&layout.finish()).contains("only sha256 is supported"));
    let mut layout = Layout::new();
    let layer = Tar::new().file("app", b"x").finish();
    let blob = layout.blob("application/vnd.oci.image.layer.v1.tar+gzip+encrypted", &layer);
    let config = layout.blob(
        "application/vnd.oci.image.config.v1+json",
        config(std::slice::from_ref(&layer)).to_string().as_bytes(),
    );
    let manifest = json!({"config": config, "layers": [blob]}).to_string();
    let manifest = layout.blob(MANIFEST, manifest.as_bytes());
    layout.manifests = vec![manifest];
    assert!(refusal(&layout.finish()).contains("is encrypted"));
}

#[test]
fn a_volume_label_is_skipped_and_an_entry_of_an_unknown_type_is_a_file() {
    // As `tar -V` writes it: without a magic number, a size, an owner or permissions.
    let mut label = Header::new_old();
    label.as_mut_bytes()[..5].copy_from_slice(b"label");
    label.set_entry_type(EntryType::new(b'V'));
    label.set_cksum();
    let mut archive = Tar::new();
    archive.0.append(&label, &b""[..]).unwrap();
    let archive = archive.entry(EntryType::new(b'Z'), "unknown", "", b"kept").file("last", b"x");
    let paths = import(&archive.finish());
    assert!(!paths.contains_key(b"label".as_slice()));
    assert_eq!(paths[b"unknown".as_slice()].data, b"kept");
    assert_eq!(paths[b"last".as_slice()].data, b"x");
}
