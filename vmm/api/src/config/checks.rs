//! Checks of a configuration, whose errors name the field.

use std::collections::BTreeSet;

use super::{NicConfig, VmConfig};
use crate::check::{ConfigError, check};
use crate::guest::LinkRecord;
use crate::limits::{
    CMDLINE_MAX, DISKS_MAX, FILE_SYSTEMS_MAX, HOST_FUNCTIONS_MAX, MEMORY_MIB_MAX, MEMORY_MIB_MIN, NAME_MAX,
    NICS_MAX, PMEMS_MAX, QUEUE_PAIRS_MAX, TAG_MAX, VCPUS_MAX,
};

impl VmConfig {
    /// Checks everything that can be checked without using a descriptor.
    ///
    /// # Errors
    /// The first field that is out of range, or the first descriptor name that is missing, used twice or not
    /// used.
    pub fn validate(&self) -> Result<(), ConfigError> {
        check(self.vcpus >= 1 && self.vcpus <= VCPUS_MAX, "vcpus", || {
            format!("{} vCPUs asked for, 1 to {VCPUS_MAX} are allowed", self.vcpus)
        })?;
        let memory = self.memory_mib;
        check((MEMORY_MIB_MIN..=MEMORY_MIB_MAX).contains(&memory), "memory_mib", || {
            format!("{memory} MiB asked for, {MEMORY_MIB_MIN} to {MEMORY_MIB_MAX} are allowed")
        })?;
        check(self.cmdline.len() <= CMDLINE_MAX, "cmdline", || format!("longer than {CMDLINE_MAX} bytes"))?;
        check(self.cmdline.bytes().all(|b| (0x20..0x7f).contains(&b)), "cmdline", || {
            "only printable ASCII is allowed".into()
        })?;
        check(self.disks.len() <= DISKS_MAX, "disks", || format!("more than {DISKS_MAX}"))?;
        check(self.nics.len() <= NICS_MAX, "nics", || format!("more than {NICS_MAX}"))?;
        let mut ids = BTreeSet::new();
        for (i, disk) in self.disks.iter().enumerate() {
            check_name(&disk.id, &format!("disks[{i}].id"))?;
            check(ids.insert(&disk.id), &format!("disks[{i}].id"), || "used twice".into())?;
            if let Some(serial) = &disk.serial {
                check_name(serial, &format!("disks[{i}].serial"))?;
            }
            disk.limit.validate(&format!("disks[{i}].limit"))?;
        }
        check(self.pmem.len() <= PMEMS_MAX, "pmem", || format!("more than {PMEMS_MAX}"))?;
        for (i, pmem) in self.pmem.iter().enumerate() {
            check_name(&pmem.id, &format!("pmem[{i}].id"))?;
            check(ids.insert(&pmem.id), &format!("pmem[{i}].id"), || "used twice".into())?;
        }
        let file = self.memory.huge_pages || self.memory.fork_ready;
        check(!(self.memory.merge && file), "memory.merge", || {
            "only anonymous memory is merged, which huge_pages and fork_ready exclude".into()
        })?;
        self.rng_limit.validate("rng_limit")?;
        if let Some(balloon) = &self.balloon {
            check(balloon.target_mib < self.memory_mib, "balloon.target_mib", || {
                format!("{} MiB of {} MiB memory", balloon.target_mib, self.memory_mib)
            })?;
        }
        for (i, nic) in self.nics.iter().enumerate() {
            check_name(&nic.id, &format!("nics[{i}].id"))?;
            check(ids.insert(&nic.id), &format!("nics[{i}].id"), || "used twice".into())?;
            nic.validate(&format!("nics[{i}]"))?;
        }
        if let Some(vsock) = &self.vsock {
            check(vsock.cid >= 3 && vsock.cid < u32::MAX, "vsock.cid", || {
                "0 to 2 and 4294967295 are reserved (virtio 1.3 section 5.10.4)".into()
            })?;
        }
        check(self.init.is_none() || self.initramfs.is_some(), "init", || "needs an initramfs".into())?;
        if let Some(guest) = &self.guest {
            guest.validate()?;
            let initramfs = self.initramfs.is_some() || self.restore.is_some() || self.incoming.is_some();
            check(initramfs, "guest", || "needs an initramfs".into())?;
            let fits = guest.identity([0; 32]).encode().len() <= LinkRecord::PAYLOAD_MAX;
            check(self.restore.is_none() || fits, "guest.nics", || {
                "more addresses than fit into the message to a restored guest".into()
            })?;
        }
        if let Some(restore) = &self.restore {
            restore.validate()?;
            let is_complete = self.handover.is_some() || (self.guest.is_some() && self.vsock.is_some());
            check(!restore.template || is_complete, "restore.template", || "needs guest and vsock".into())?;
            let booted = self.initramfs.is_some() || !self.kernel.is_empty();
            check(!booted, "restore", || {
                "kernel and initramfs are not read for a VM that is restored".into()
            })?;
        }
        let has_other_source = self.restore.is_some() || self.initramfs.is_some() || !self.kernel.is_empty();
        check(self.incoming.is_none() || !has_other_source, "incoming", || {
            "excludes kernel, initramfs and restore".into()
        })?;
        let is_tracked = self.memory.track_writes || self.memory.write_rings;
        let is_blank = !has_other_source && self.incoming.is_none();
        check(self.handover.is_none() || ((is_blank || self.is_warm()) && !is_tracked), "handover", || {
            "excludes every source but a template, memory.track_writes and memory.write_rings".into()
        })?;
        self.validate_file_systems()?;
        self.validate_passthrough()?;
        self.validate_descriptors()
    }

    fn validate_file_systems(&self) -> Result<(), ConfigError> {
        let count = self.file_systems.len();
        check(count <= FILE_SYSTEMS_MAX, "file_systems", || format!("more than {FILE_SYSTEMS_MAX}"))?;
        let is_tracked = self.memory.track_writes || self.memory.write_rings;
        let is_excluded = self.restore.is_some() || self.memory.merge || is_tracked;
        check(count == 0 || !is_excluded, "file_systems", || {
            "excludes restore, memory.merge, memory.track_writes and memory.write_rings".into()
        })?;
        check(self.memory_file.is_none() || (count > 0 && !self.memory.huge_pages), "memory_file", || {
            "needs file_systems, and excludes memory.huge_pages".into()
        })?;
        let mut tags = BTreeSet::new();
        for (i, tag) in self.file_systems.iter().map(|one| &one.tag).enumerate() {
            let field = format!("file_systems[{i}].tag");
            let is_valid = (1..=TAG_MAX).contains(&tag.len()) && tag.bytes().all(|b| b.is_ascii_graphic());
            check(is_valid, &field, || format!("1 to {TAG_MAX} printable ASCII characters are allowed"))?;
            check(tags.insert(tag), &field, || "used twice".into())?;
        }
        Ok(())
    }

    fn validate_passthrough(&self) -> Result<(), ConfigError> {
        let Some(passthrough) = &self.passthrough else { return Ok(()) };
        check(
            (1..=HOST_FUNCTIONS_MAX).contains(&passthrough.functions.len()),
            "passthrough.functions",
            || format!("1 to {HOST_FUNCTIONS_MAX} are allowed"),
        )?;
        // A device keeps writing to the pinned page when the VMM releases or replaces the guest's page.
        let replaces_pages = self.balloon.is_some() || self.memory.merge;
        let continues = self.restore.is_some() || self.incoming.is_some();
        check(!replaces_pages && !continues && self.pmem.is_empty(), "passthrough", || {
            "excludes balloon, memory.merge, restore, incoming and pmem".into()
        })
    }

    fn validate_descriptors(&self) -> Result<(), ConfigError> {
        let mut unused: BTreeSet<&str> = self.descriptors.keys().map(String::as_str).collect();
        for (field, name) in self.descriptor_uses() {
            check_name(name, &field)?;
            check(self.descriptors.contains_key(name), &field, || {
                format!("no descriptor is named {name:?}")
            })?;
            check(unused.remove(name), &field, || format!("descriptor {name:?} is used twice"))?;
        }
        if let Some(name) = unused.first() {
            return Err(ConfigError {
                field: format!("descriptors.{name}"),
                problem: "nothing uses it".into(),
            });
        }
        let mut numbers = BTreeSet::new();
        for (name, number) in &self.descriptors {
            let field = format!("descriptors.{name}");
            check(*number > 2, &field, || "0 to 2 are the standard streams".into())?;
            check(numbers.insert(number), &field, || "number used twice".into())?;
        }
        Ok(())
    }

    /// Each use of a descriptor: the field that uses it and the name.
    pub fn descriptor_uses(&self) -> Vec<(String, &str)> {
        let mut uses = vec![("kvm".to_owned(), self.kvm.as_str())];
        match (&self.restore, &self.incoming) {
            (Some(restore), _) => uses.extend(restore.descriptor_uses()),
            (None, Some(incoming)) => uses.push(("incoming.stream".to_owned(), &incoming.stream)),
            (None, None) if self.handover.is_some() => {}
            (None, None) => uses.push(("kernel".to_owned(), &self.kernel)),
        }
        let optional = [
            ("initramfs", &self.initramfs),
            ("init", &self.init),
            ("control", &self.control),
            ("exit_record", &self.exit_record),
            ("handover", &self.handover),
            ("memory_file", &self.memory_file),
            ("swap_counter", &self.swap_counter),
            ("console.log", &self.console.log),
            ("console.listener", &self.console.listener),
        ];
        for (field, name) in optional {
            uses.extend(name.as_deref().map(|n| (field.to_owned(), n)));
        }
        uses.extend(self.vsock.as_ref().map(|v| ("vsock.listener".to_owned(), v.listener.as_str())));
        let hook = self.vsock.as_ref().and_then(|vsock| vsock.hook.as_deref());
        uses.extend(hook.map(|name| ("vsock.hook".to_owned(), name)));
        let output = self.vsock.as_ref().and_then(|vsock| vsock.output.as_deref());
        uses.extend(output.map(|name| ("vsock.output".to_owned(), name)));
        for (i, disk) in self.disks.iter().enumerate() {
            uses.push((format!("disks[{i}].backing"), &disk.backing));
        }
        for (i, pmem) in self.pmem.iter().enumerate() {
            uses.push((format!("pmem[{i}].backing"), &pmem.backing));
        }
        for (i, file_system) in self.file_systems.iter().enumerate() {
            uses.push((format!("file_systems[{i}].socket"), &file_system.socket));
        }
        if let Some(passthrough) = &self.passthrough {
            let names = [&passthrough.container].into_iter().chain(&passthrough.groups);
            uses.extend(
                names.chain(&passthrough.functions).map(|name| ("passthrough".into(), name.as_str())),
            );
        }
        for (i, nic) in self.nics.iter().enumerate() {
            if !nic.tap.is_empty() {
                uses.push((format!("nics[{i}].tap"), &nic.tap));
            }
            for (field, names) in [("more_taps", &nic.more_taps), ("vhost", &nic.vhost)] {
                let each = names.iter().enumerate();
                uses.extend(each.map(|(n, name)| (format!("nics[{i}].{field}[{n}]"), name.as_str())));
            }
        }
        uses
    }
}

impl NicConfig {
    fn validate(&self, field: &str) -> Result<(), ConfigError> {
        check(self.mac.is_unicast(), &format!("{field}.mac"), || "not a unicast address".into())?;
        check(self.mtu >= 68, &format!("{field}.mtu"), || "less than 68 bytes (RFC 791)".into())?;
        let pairs = 1 + self.more_taps.len();
        check(pairs <= QUEUE_PAIRS_MAX, &format!("{field}.more_taps"), || {
            format!("{pairs} TAP queues including the first one, 1 to {QUEUE_PAIRS_MAX} are allowed")
        })?;
        let vhost = self.vhost.len();
        check(!self.tap.is_empty() || (pairs == 1 && vhost == 0), &format!("{field}.tap"), || {
            "more_taps and vhost need it".into()
        })?;
        check(vhost == 0 || vhost == pairs, &format!("{field}.vhost"), || {
            format!(
                "{vhost} descriptors of vhost-net for {pairs} queues of the TAP: none or as many are allowed"
            )
        })?;
        for (name, limit) in [("receive_limit", &self.receive_limit), ("send_limit", &self.send_limit)] {
            let Some(limit) = limit else { continue };
            check(vhost == 0, &format!("{field}.{name}"), || {
                "a nic with vhost-net cannot have a rate limit: the kernel passes its frames uncounted".into()
            })?;
            limit.validate(&format!("{field}.{name}"))?;
        }
        Ok(())
    }
}

fn check_name(name: &str, field: &str) -> Result<(), ConfigError> {
    let fits = !name.is_empty() && name.len() <= NAME_MAX;
    let plain = name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_');
    check(fits && plain, field, || format!("1 to {NAME_MAX} letters, digits, - and _ are allowed"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{BalloonConfig, DiskConfig, PmemConfig};
    use crate::id::VmId;
    use crate::mac::MacAddr;
    use crate::rate::{Bucket, RateLimit};

    fn config() -> VmConfig {
        VmConfig {
            kernel: "kernel".into(),
            cmdline: "console=ttyS0".into(),
            disks: vec![DiskConfig {
                id: "root".into(),
                serial: None,
                backing: "disk-root".into(),
                read_only: true,
                limit: RateLimit::default(),
            }],
            rng: true,
            descriptors: [("kvm".into(), 3), ("kernel".into(), 4), ("disk-root".into(), 5)].into(),
            ..VmConfig::new(VmId::from_u128(1), 1, 128, "kvm")
        }
    }

    fn refused(change: impl FnOnce(&mut VmConfig)) -> String {
        let mut config = config();
        change(&mut config);
        config.validate().expect_err("must be refused").field
    }

    #[test]
    fn a_plain_configuration_is_accepted_and_survives_json() {
        config().validate().unwrap();
        let text = serde_json::to_string(&config()).unwrap();
        assert_eq!(serde_json::from_str::<VmConfig>(&text).unwrap(), config());
    }

    #[test]
    fn a_nic_has_a_vhost_descriptor_per_queue_or_none_and_then_no_limits() {
        use crate::rate::{Bucket, RateLimit};
        let refused = |taps: usize, vhost: usize, limited: bool| {
            let names = |what: &str, count: usize| (0..count).map(|n| format!("{what}{n}")).collect();
            let mut config = config();
            let operations = Some(Bucket { size: 1, burst: 0, refill_ms: 1 });
            let limit = limited.then_some(RateLimit { bytes: None, operations });
            let nic = NicConfig {
                id: "nic0".into(),
                tap: "tap".into(),
                more_taps: names("tap", taps - 1),
                vhost: names("vhost", vhost),
                mac: MacAddr([2; 6]),
                mtu: 1500,
                receive_limit: None,
                send_limit: limit,
            };
            for (number, name) in (10..).zip(nic.more_taps.iter().chain(&nic.vhost).chain([&nic.tap])) {
                config.descriptors.insert(name.clone(), number);
            }
            config.nics.push(nic);
            config.validate().map_err(|error| error.field)
        };
        assert_eq!(refused(1, 0, true), Ok(()));
        assert_eq!(refused(8, 8, false), Ok(()));
        assert_eq!(refused(9, 0, false), Err("nics[0].more_taps".into()));
        assert_eq!(refused(2, 1, false), Err("nics[0].vhost".into()));
        assert_eq!(refused(1, 2, false), Err("nics[0].vhost".into()));
        assert_eq!(refused(2, 2, true), Err("nics[0].send_limit".into()));
    }

    #[test]
    fn each_refusal_names_its_field() {
        assert_eq!(refused(|c| c.vcpus = 0), "vcpus");
        assert_eq!(refused(|c| c.vcpus = 33), "vcpus");
        assert_eq!(refused(|c| c.memory_mib = 1), "memory_mib");
        assert_eq!(refused(|c| c.cmdline = "a".repeat(2048)), "cmdline");
        assert_eq!(refused(|c| c.cmdline = "a\nb".into()), "cmdline");
        assert_eq!(refused(|c| c.disks[0].id = "a b".into()), "disks[0].id");
        assert_eq!(refused(|c| c.disks[0].backing = "kernel".into()), "disks[0].backing");
        assert_eq!(refused(|c| c.disks[0].backing = "absent".into()), "disks[0].backing");
        assert_eq!(refused(|c| c.disks.clear()), "descriptors.disk-root");
        assert_eq!(refused(|c| c.disks[0].serial = Some("x".repeat(21))), "disks[0].serial");
        let empty = Some(Bucket { size: 0, burst: 1, refill_ms: 1 });
        assert_eq!(refused(|c| c.disks[0].limit.bytes = empty), "disks[0].limit.bytes.size");
        assert_eq!(refused(|c| c.rng_limit.operations = empty), "rng_limit.operations.size");
        let pmem = |id: &str| PmemConfig { id: id.into(), backing: "p".into(), read_only: true };
        assert_eq!(refused(|c| c.pmem = vec![pmem("root")]), "pmem[0].id");
        assert_eq!(refused(|c| c.pmem = vec![pmem("data")]), "pmem[0].backing");
        assert_eq!(refused(|c| c.pmem = vec![pmem("x"); PMEMS_MAX + 1]), "pmem");
        let balloon = BalloonConfig { target_mib: 128, ..BalloonConfig::default() };
        assert_eq!(refused(|c| c.balloon = Some(balloon)), "balloon.target_mib");
        assert_eq!(refused(|c| c.descriptors.insert("kvm".into(), 1).map_or((), |_| ())), "descriptors.kvm");
        assert_eq!(refused(|c| c.descriptors.insert("kvm".into(), 4).map_or((), |_| ())), "descriptors.kvm");
    }

    #[test]
    fn a_received_vm_has_a_stream_in_place_of_a_kernel() {
        let incoming = crate::migration::Incoming { id: VmId::from_u128(2), stream: "kernel".into() };
        assert_eq!(refused(|c| c.incoming = Some(incoming.clone())), "incoming");
        VmConfig { kernel: String::new(), incoming: Some(incoming), ..config() }.validate().unwrap();
    }

    #[test]
    fn an_unknown_field_is_refused_with_its_name() {
        let mut value = serde_json::to_value(config()).unwrap();
        value["vcpu"] = 1.into();
        let error = serde_json::from_value::<VmConfig>(value).unwrap_err();
        assert!(error.to_string().contains("`vcpu`"), "{error}");
    }
}
