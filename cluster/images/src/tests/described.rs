//! Root file systems that begin with their configuration.

use super::*;
use crate::{ImageConfig, config_entry};

#[test]
fn the_first_entry_gives_the_configuration_and_the_other_files_stay_as_they_are() {
    let config = ImageConfig {
        cmd: vec!["serve".into()],
        env: vec!["A=b c".into()],
        exposed_ports: vec!["80/tcp".into()],
        ..ImageConfig::default()
    };
    // Without the configuration, this would be taken for the files of a disk.
    let files = Tar::new().file("./etc/fstab", b"/dev/sda1 / ext4 rw 0 1\n").file("./.wh.a", b"").finish();
    let archive = [config_entry(&config), files.clone()].concat();
    let (image, paths, _) = import_with(&Limits::default(), &archive).unwrap();
    assert_eq!(image.config, config);
    assert!(paths.keys().eq(import(&files).keys()), "{:?}", paths.keys());
    let cut = refusal(&archive[..archive.len() - 1024]);
    assert!(cut.contains("truncated"), "{cut}");
}

#[test]
fn a_configuration_that_is_no_json_is_refused() {
    let text = refusal(&Tar::new().file(".blixard-image.json", b"{").finish());
    assert!(text.contains(".blixard-image.json"), "{text}");
}
