//! Finds the heap that command and environment of a VM ask for. Containers without a limit may use all
//! memory of their host, so their users often state only the heap.

use crate::vm::VmSpec;

/// Options of Java, Node.js, MySQL and PostgreSQL, and the unit of a bare number as a power of two.
const OPTIONS: [(&str, u32); 8] = [
    ("-Xmx", 0),
    ("-Xms", 0),
    ("-XX:MaxHeapSize=", 0),
    ("--max-old-space-size=", 20),
    ("--max_old_space_size=", 20),
    ("--innodb-buffer-pool-size=", 0),
    ("--innodb_buffer_pool_size=", 0),
    ("shared_buffers=", 13),
];
/// Memory in MiB for the guest's kernel and small programs.
const SYSTEM_MIB: u64 = 128;
/// A runtime gets half of its heap for code, stacks and buffers, but at most so many MiB.
const RUNTIME_MIB_MAX: u64 = 2048;

/// The memory in MiB that a VM needs for its heap; 0 if it names none.
pub(super) fn needed_mib(spec: &VmSpec) -> u32 {
    let texts = spec.entrypoint.iter().chain(&spec.command).flatten().chain(spec.env.values());
    let in_options = texts.flat_map(|text| {
        OPTIONS
            .iter()
            .flat_map(move |(option, bare)| text.split(*option).skip(1).filter_map(|rest| mib(rest, *bare)))
    });
    let in_variables =
        spec.env.iter().filter(|(name, _)| names_heap(name)).filter_map(|(_, size)| mib(size, 0));
    let heap = in_options.chain(in_variables).max().filter(|heap| *heap > 0);
    heap.map_or(0, |heap| {
        u32::try_from(heap + (heap / 2).min(RUNTIME_MIB_MAX) + SYSTEM_MIB).unwrap_or(u32::MAX)
    })
}

/// Start scripts take the heap from variables such as `MAX_HEAP_SIZE` and `JVM_MAXIMUM_MEMORY`.
fn names_heap(variable: &str) -> bool {
    let name = variable.to_ascii_uppercase();
    let has =
        |starts: &[&str]| name.split('_').any(|word| starts.iter().any(|start| word.starts_with(*start)));
    has(&["HEAP", "XMX"]) || (has(&["JVM", "JAVA"]) && has(&["MEM"]))
}

/// The size at the beginning of `text`.
fn mib(text: &str, bare: u32) -> Option<u64> {
    let (number, unit) = text.split_at_checked(text.bytes().take_while(u8::is_ascii_digit).count())?;
    let power = match unit.bytes().next().map(|letter| letter.to_ascii_lowercase()) {
        Some(b'k') => 10,
        Some(b'm') => 20,
        Some(b'g') => 30,
        _ => bare,
    };
    Some(number.parse::<u64>().ok()?.checked_mul(1 << power)? >> 20)
}
