//! Commands about applications and nodes do all that they say and no more, or refuse before any change.

use crate::compose_data::UP;
use crate::harness::{Case, Cluster, case};

pub const ALL: &[Case] = &[
    case!(1, down_deletes_no_data_of_a_service_whose_profile_is_off),
    case!(2, a_node_that_is_off_is_removed_only_by_force),
];

fn down_deletes_no_data_of_a_service_whose_profile_is_off(c: &Cluster) {
    let file = "
name: shop
services:
  app: {image: img, command: serve, volumes: ['uploads:/uploads']}
  tool: {image: img, command: serve, profiles: [tools], volumes: ['notes:/notes', /cache]}
volumes: {uploads: , notes: }";
    c.write("compose.yaml", file);
    let up = "blixard compose --profile tools up -d";
    c.good(format!("{up}; blixard exec shop-app-1 put /uploads/a photo"));
    c.good("blixard exec shop-tool-1 put /notes/a minutes + put /cache/a drafts");
    // The second one finds no VM that mounts the volume.
    c.good("blixard compose down -v; blixard compose down -v");
    assert!(c.list("ps -a").is_empty() && c.is_stored("drafts"));
    c.good(up);
    c.has("shop-app-1", "/uploads/a", "-");
    c.has("shop-tool-1", "/notes/a", "minutes");
    c.good(format!("blixard compose --profile tools down -v; {UP} tool"));
    c.has("shop-tool-1", "/notes/a", "-");
}

fn a_node_that_is_off_is_removed_only_by_force(c: &Cluster) {
    c.power_off(&[2]);
    c.fails("blixard node rm n2", "may have kept disks");
    assert_eq!(c.list("node ls").len(), 2);
    c.good("blixard node rm --force n2");
    assert_eq!(c.list("node ls").len(), 1);
}
