//! A minimal DSDT that replaces QEMU's. Linux evaluates QEMU's interrupt routing for each PCI device, which
//! takes a quarter of a second each time. All devices use MSI-X and need no routing.

/// Where Linux looks for tables in its initramfs (Documentation/admin-guide/acpi/initrd_table_override.rst).
const PATH: &str = "kernel/firmware/acpi/dsdt.aml";
/// The table's header after its checksum. It has the OEM ids of QEMU's table and a higher OEM revision.
const IDS: &[u8] = b"BOCHS BXPC    \x02\0\0\0BLIX\x01\0\0\0";
/// `Name (_S5, Package () { 0, 0 })`
const POWER_OFF: &[u8] = b"\x08_S5_\x12\x04\x02\0\0";
/// `Device (\_SB.PCI0) { Name (_HID, EisaId ("PNP0A03")) }`
const PCI_ROOT: &[u8] = b"\x5B\x82\x15\\\x2E_SB_PCI0\x08_HID\x0C\x41\xD0\x0A\x03";

/// An entry of a cpio archive, which must be the beginning of the initramfs.
pub fn archive() -> Vec<u8> {
    let rest = [IDS, POWER_OFF, PCI_ROOT].concat();
    let [length, ..] = (10 + rest.len()).to_le_bytes();
    let table = |checksum| [b"DSDT".as_slice(), &[length, 0, 0, 0, 1, checksum], &rest].concat();
    let table = table(table(0).into_iter().fold(0, u8::wrapping_sub));
    let fields = [1, 0o100_400, 0, 0, 1, 0, table.len(), 0, 0, 0, 0, PATH.len() + 1, 0];
    let header = format!("070701{}{PATH}\0", fields.map(|field| format!("{field:08x}")).concat());
    join(&[header.as_bytes(), &table])
}

/// Joins parts of an initramfs, each of which begins at a multiple of 4.
pub fn join(parts: &[&[u8]]) -> Vec<u8> {
    let mut bytes = vec![];
    for part in parts {
        bytes.extend_from_slice(part);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
    }
    bytes
}
