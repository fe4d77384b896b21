#!/bin/sh
# Runs unit tests of the VMM under Miri. It covers pages and marks of memory, codecs and sections of
# snapshots, queues, limits, CPUID, PCI registers and configurations. Left out are tests that need what Miri
# does not have: KVM, io_uring, sockets, timers, and files mapped into memory.   miri.sh [FILTER]...
set -eu
cd "$(dirname "$0")/../.."
cargo +nightly miri --version >/dev/null 2>&1 || {
    echo "skipped: Miri is not installed: rustup component add miri rust-src --toolchain nightly"
    exit 0
}
host=$(rustc +nightly -vV | sed -n 's/^host: //p')
# Miri is about a thousand times slower than native code, so each property test runs only a few cases. Tree
# borrows, the laxer model of borrowing, is only needed for the kernel's structures with an array at their
# end, as the bindings define them. Our own code does not need it.
export PROPTEST_CASES="${PROPTEST_CASES:-2}"
export MIRIFLAGS="-Zmiri-disable-isolation -Zmiri-tree-borrows ${MIRIFLAGS:-}"
miri() { cargo +nightly miri test --quiet --target "$host" --target-dir target/miri "$@"; }
# Skipped are tests that need timers, two threads for seconds, 4 GiB of memory or tens of thousands of
# extents.
skip="--skip timer --skip restored_empty --skip two_threads --skip 4_gib --skip excess_extents --skip no_chain_or_notification"
# shellcheck disable=SC2048,SC2086 # lists of words
miri -p blixard-vmm --lib -- $skip ${*:-memory::pages memory::dirty snapshot::codec snapshot::plain snapshot::sections snapshot::file \
    arch::x86_64::cpuid arch::x86_64::vcpu_state arch::x86_64::capabilities arch::x86_64::registers arch::x86_64::aml \
    virtio::queue_test virtio::rate pci:: mailbox layout devices::ioapic devices::power elf::}
miri -p blixard-vmm-api
