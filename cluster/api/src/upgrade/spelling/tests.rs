//! Tests of the conversions between spellings.

use serde_json::{Value, json};

use super::*;
use crate::update::{merge, spec_difference};
use crate::upgrade::first_release::downgrade;

fn spec(mut fields: Value) -> VmSpec {
    fields["image"] = json!("img");
    serde_json::from_value(fields).unwrap()
}

fn old() -> VmSpec {
    spec(json!({
        "cmdline": "a=\"b  c\" blixard.streams=recorded blixard.cold blixard.files=awaited",
        "env": {"A": "b", "cloud-init.user-data": "#!/bin/sh", "cloud-init.ssh-keys": "ssh-rsa A"},
        "restart": {"when": "on_failure", "limit": 0},
    }))
}

#[test]
fn each_form_converts_to_the_others() {
    let new = spec(json!({
        "cmdline": "a=\"b  c\"", "env": {"A": "b"}, "stdio": "recorded", "cold": true, "awaits_files": true,
        "cloud_init": {"user_data": "#!/bin/sh", "ssh_keys": "ssh-rsa A"}, "restart": {"after_boot": true},
    }));
    for mut form in [old(), new.clone(), shown(&new)] {
        assert_eq!(typed(&form), new);
        assert_eq!(shown(&form), shown(&old()));
        form.stop_grace_ms = Some(5);
        store(&mut form);
        downgrade(&mut form);
        assert_eq!(form, old());
    }
}

#[test]
fn a_copy_that_a_program_for_the_release_has_edited_has_its_changes() {
    let changes = json!({"env": {"cloud-init.user-data": "#!other"}, "restart": {"when": "never"}});
    let [mut copy, expected] = [shown(&old()), old()].map(|read| {
        let mut value = json!(read);
        merge(&mut value, changes.clone());
        spec(value)
    });
    store(&mut copy);
    assert_eq!(copy, expected);
}

#[test]
fn an_option_is_off_if_either_spelling_is_removed_from_a_copy() {
    let words = old().cmdline.replace(" blixard.cold", "");
    let by_release = json!({"cmdline": words, "env": {"cloud-init.ssh-keys": null}});
    let mut expected = json!(old());
    merge(&mut expected, by_release.clone());
    for removal in [by_release, json!({"cold": false, "cloud_init": {"ssh_keys": null}})] {
        let mut copy = json!(shown(&old()));
        merge(&mut copy, removal);
        let mut copy = spec(copy);
        store(&mut copy);
        assert_eq!(json!(copy), expected);
    }
}

#[test]
fn a_patch_in_either_spelling_changes_only_what_it_names() {
    let present = VmSpec { cmdline: "blixard.cold blixard.streams=recorded".into(), ..old() };
    let no_keys = json!({"env": {"cloud-init.ssh-keys": null}});
    let restart = |members: Value| json!({"restart": members});
    for (patch, expected) in [
        (json!({"cmdline": "quiet"}), json!({"cmdline": "quiet blixard.streams=recorded blixard.cold"})),
        (json!({"cmdline": "blixard.cold"}), json!({"cmdline": "blixard.cold"})),
        (json!({"cold": true}), json!({})),
        (json!({"cold": null, "stdio": "console"}), json!({"cmdline": null})),
        (json!({"cloud_init": {"ssh_keys": null}}), no_keys.clone()),
        (no_keys.clone(), no_keys),
        (restart(json!({"when": "never", "after_boot": true})), json!({})),
        (restart(json!({"after_boot": null})), restart(json!({"when": "never", "limit": null}))),
        (restart(json!({"when": "on_failure"})), json!({})),
        (
            json!({"env": null}),
            json!({"env": {"A": null, "cloud-init.user-data": null, "cloud-init.ssh-keys": null}}),
        ),
        (restart(json!({"when": "on_failure", "after_boot": null})), restart(json!({"limit": null}))),
        (restart(json!({"limit": 3})), restart(json!({"limit": 3}))),
    ] {
        let patch = json!({"spec": patch});
        let mut wanted = json!(patch_base(&present, &patch));
        merge(&mut wanted, patch["spec"].clone());
        let mut wanted = spec(wanted);
        store(&mut wanted);
        keep_word_order(&mut wanted, &[&present], Some(&patch));
        assert_eq!(spec_difference(&present, &wanted), expected, "{patch}");
    }
}
