//! A kernel for tests that boot no guest.

/// A file with the fields of the Linux boot protocol that a node checks. Its release is `6.1.0-test`.
pub fn fake_kernel() -> Vec<u8> {
    let fields: [(usize, &[u8]); 5] = [
        (0x1f1, &[1]),
        (0x1fe, b"\x55\xaa\xeb\x66HdrS\x0f\x02"),
        (0x20e, &[0, 0x10, 0, 1]),
        (0x236, &[1]),
        (0x1200, b"6.1.0-test (builder)"),
    ];
    let mut kernel = vec![];
    for (at, bytes) in fields {
        kernel.resize(at, 0);
        kernel.extend(bytes);
    }
    kernel.resize(8192, 0);
    kernel
}
