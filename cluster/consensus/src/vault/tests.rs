//! Which values are encrypted, and which keys open them.

use std::fs;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::keyring::PLAIN_FILE;
use super::*;
use crate::auth::secret_keys::{FOLDER, SecretKey};
use crate::state::secret::lost::LOST;
use crate::state::upgrade::SHARED_LEVEL;

const JSON: &[u8] = br#"{"spec":{"env":{"A":"hidden"}}}"#;

/// The folder of a node.
struct Node(TempDir);

impl Node {
    fn new() -> (Self, Vault) {
        let node = Self(TempDir::new().unwrap());
        fs::create_dir(node.raft()).unwrap();
        let vault = Vault::open(&node.raft()).unwrap();
        vault.note_level(SHARED_LEVEL);
        (node, vault)
    }

    fn raft(&self) -> PathBuf {
        self.0.path().join("raft")
    }

    fn follow(&self, vault: &Vault, keys: &[&SecretKey]) {
        keys.iter().for_each(|key| key.store(self.0.path()).unwrap());
        vault.follow(&keys.iter().map(|key| key.name().to_owned()).collect::<Vec<_>>()).unwrap();
    }

    /// Whether a backup without the plain keys, and one key, give the value.
    fn restores(&self, key: &SecretKey, stored: &[u8]) -> bool {
        let (other, _) = Self::new();
        fs::copy(self.raft().join(FILE), other.raft().join(FILE)).unwrap();
        key.store(other.0.path()).unwrap();
        Vault::open(&other.raft()).is_ok_and(|vault| vault.unseal(stored).unwrap() == JSON)
    }
}

#[test]
fn exactly_the_values_of_users_are_encrypted() {
    let records = |value: &str, response: &str| {
        let derived = json!({"env": {"A\"": value, "PATH": "/bin"}});
        json!([
            {"workload": {"env": {"WITHOUT_SPEC": value}}},
            {"spec": {"env": {"A\"": value}, "cloud_init": {"user_data": value}}},
            {"workload": derived, "health": {"command": derived}},
            {"applied": [{"content": value}, {"content": value}], "target": {"content": value}},
            {"keep_response": {"body": response}, "response": {"body": "{}"}},
            {"labels": {"env": "prod", "content": "{"}, "secrets": [{"env": "NAME"}]},
            {"config": {"env": {"A\"": "image"}}, "inactive": {"env": {"data_on_disk": "volume"}}},
        ])
    };
    let (_node, vault) = Node::new();
    for value in ["hidden", "", "hidden\\", "\":}hidden\n\u{1}ü"] {
        let json = records(value, r#"{"spec":"hidden"}"#).to_string().into_bytes();
        let stored = vault.seal(&json).unwrap();
        assert!(!String::from_utf8_lossy(&stored).contains("hidden") && !stored.contains(&b'\n'));
        assert_eq!(vault.unseal(&stored).unwrap(), json);
        assert_eq!(vault.seal(&*stored).unwrap(), stored, "a migration is repeated");
        let rest = Parts::of(&stored).unwrap().without_values();
        assert_eq!(serde_json::from_slice::<Value>(&rest).unwrap(), records(LOST, LOST));
        let changed = String::from_utf8_lossy(&stored).replace("prod", "test");
        assert!(vault.unseal(changed.as_bytes()).is_err());
    }
}

#[test]
fn each_key_of_the_cluster_opens_a_backup_until_it_is_replaced() {
    let (node, vault) = Node::new();
    let (authority, first) = (SecretKey::permanent().unwrap(), SecretKey::after(None).unwrap());
    node.follow(&vault, &[&authority, &first]);
    let stored = vault.seal(JSON).unwrap();
    assert!(node.restores(&authority, &stored) && node.restores(&first, &stored));
    assert_eq!(fs::read_dir(node.0.path().join(FOLDER)).unwrap().count(), 2);

    let (earlier, second) =
        (Vault::open(&node.raft()).unwrap(), SecretKey::after(Some(first.name())).unwrap());
    node.follow(&vault, &[&authority, &second]);
    assert!(node.restores(&second, &stored) && !node.restores(&first, &stored));
    assert!(earlier.unseal(&vault.seal(JSON).unwrap()).is_err(), "later values have a new data key");
}

#[test]
fn without_an_authority_a_copy_stays_valid_while_secrets_come_and_go() {
    let (node, vault) = Node::new();
    node.follow(&vault, &[]);
    let own = SecretKey::load(node.0.path(), &vault.wrapping_keys()[0]).unwrap();
    let (stored, first) = (vault.seal(JSON).unwrap(), SecretKey::after(None).unwrap());
    node.follow(&vault, &[&first]);
    node.follow(&vault, &[]);
    assert!(node.restores(&own, &stored) && node.restores(&first, &stored));

    // A node that runs still has its data keys.
    fs::remove_dir_all(node.0.path().join(FOLDER)).unwrap();
    assert_eq!(Vault::open(&node.raft()).unwrap().unseal(&stored).unwrap(), JSON);
    fs::remove_file(node.raft().join(PLAIN_FILE)).unwrap();
    assert!(matches!(Vault::open(&node.raft()), Err(VaultError::Locked(_))));
    node.follow(&vault, &[]);
    assert_eq!(Vault::open(&node.raft()).unwrap().unseal(&stored).unwrap(), JSON);
    assert!(node.restores(&own, &stored));
}

#[test]
fn the_error_about_missing_keys_names_each_file_that_would_help() {
    let text = |names| VaultError::Locked(names).to_string();
    assert!(text(vec![]).contains("the file raft/value-keys:"));
    assert!(text(vec!["a".into()]).contains("the file secret-keys/a or raft/value-keys:"));
}

#[test]
fn the_first_value_is_stored_although_the_folder_of_the_keys_is_unusable() {
    let (node, vault) = Node::new();
    fs::write(node.0.path().join(FOLDER), "not a folder").unwrap();
    let stored = vault.seal(JSON).unwrap();
    assert!(!String::from_utf8_lossy(&stored).contains("hidden"));
    assert_eq!(Vault::open(&node.raft()).unwrap().unseal(&stored).unwrap(), JSON);

    fs::remove_file(node.0.path().join(FOLDER)).unwrap();
    node.follow(&vault, &[]);
    assert!(node.restores(&SecretKey::load(node.0.path(), &vault.wrapping_keys()[0]).unwrap(), &stored));
}

#[test]
fn an_older_state_beside_a_keyring_is_plain_until_it_is_migrated_again() {
    let (node, _) = Node::new();
    let vault = Vault::open(&node.raft()).unwrap();
    vault.start_at(SHARED_LEVEL - 1).unwrap();
    assert_eq!(vault.seal(JSON).unwrap(), JSON);
    vault.note_level(SHARED_LEVEL);
    assert!(vault.unmigrated().is_some());
}
