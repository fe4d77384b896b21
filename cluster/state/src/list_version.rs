//! Versions of lists. They are computed from the members, so they need no record and cost changes nothing.
//!
//! Replicas of all program versions must decide a condition alike, so [`hash`] and the keys must not change.

use blixard_api::VmId;
use sha2::{Digest as _, Sha256};

pub(crate) fn id_key(id: VmId) -> [u8; 16] {
    id.to_u128().to_be_bytes()
}

/// Takes the SHA-256 of the length of the key, the key and the version of each member, in the order of the
/// list. Numbers have 8 bytes and are big-endian. The result is 2^52 plus the first 52 bits, so it is never 0
/// and fits into a number of JavaScript.
pub(crate) fn hash(members: impl Iterator<Item = (impl AsRef<[u8]>, u64)>) -> u64 {
    let mut sha256 = Sha256::new();
    for (key, version) in members {
        let key: &[u8] = key.as_ref();
        sha256.update(u64::try_from(key.len()).unwrap_or(u64::MAX).to_be_bytes());
        sha256.update(key);
        sha256.update(version.to_be_bytes());
    }
    let first = sha256.finalize().iter().take(8).fold(0, |bits: u64, byte| (bits << 8) | u64::from(*byte));
    (1 << 52) | (first >> 12)
}

#[cfg(test)]
mod tests {
    use blixard_api::vm::Phase;

    use super::*;
    use crate::testing::{Cluster, create, id, network};
    use crate::{Command, Expected, NodeId, Observed, Refusal, Resource};

    fn vms() -> Resource {
        Resource::Vms("default".into())
    }

    #[test]
    fn the_version_of_a_list_is_the_same_in_all_versions_of_the_program() {
        let mut cluster = Cluster::new(16);
        assert_eq!(cluster.state.version(&vms()), 8_509_173_170_540_481);
        let vm = cluster.vm(create(1, "a"));
        assert_eq!(cluster.state.version(&vms()), hash([(id_key(vm.id), 1)].into_iter()));
        assert_eq!(hash([(id_key(VmId::from_u128(1)), 2)].into_iter()), 4_913_345_056_208_761);
        assert_eq!(cluster.state.version(&Resource::Networks("default".into())), 6_797_667_273_111_730);
    }

    #[test]
    fn of_two_vms_that_expect_the_same_list_only_the_first_is_created() {
        let mut cluster = Cluster::new(16);
        let expected = Expected::Version(cluster.state.version(&vms()));
        let add = |number, name: &str| Command::If {
            resource: vms(),
            expected,
            command: Box::new(create(number, name)),
        };
        cluster.run(add(1, "a")).unwrap();
        let now = cluster.state.version(&vms());
        assert_eq!(cluster.run(add(2, "b")), Err(Refusal::Version { now }));
        assert_eq!(cluster.state.vm_count(), 1);
    }

    #[test]
    fn a_list_changes_with_the_configuration_of_its_members_and_with_nothing_else() {
        let mut cluster = Cluster::new(16);
        cluster.run(create(1, "a")).unwrap();
        let lists = [vms(), Resource::Networks("default".into()), Resource::Vms("shop".into())];
        let mut changed_by = |command| {
            let before = lists.each_ref().map(|list| cluster.state.version(list));
            cluster.run(command).unwrap();
            [0, 1, 2].map(|index: usize| cluster.state.version(&lists[index]) != before[index])
        };
        let observed =
            Box::new(Observed { phase: Phase::Running, guest_ready: true, ..Observed::nothing(1) });
        assert_eq!(
            changed_by(Command::RecordReport { id: id(1), node: NodeId(1), epoch: 1, observed }),
            [false; 3]
        );
        assert_eq!(changed_by(network("shop")), [false; 3]);
        for command in [
            Command::StopVm { id: id(1), grace_ms: 0, if_generation: None },
            Command::DeleteVm { id: id(1), force: true, if_generation: None },
            Command::ForgetVm { id: id(1), epoch: 1 },
        ] {
            assert_eq!(changed_by(command), [true, false, false]);
        }
    }
}
