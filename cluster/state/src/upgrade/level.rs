//! The feature level of this program.

/// Returns the highest feature level that this program supports.
pub fn feature_level() -> u32 {
    super::LEVEL.saturating_add_signed(test_offset())
}

/// Tests of upgrades write `+1` or `-1` here into the program file of a development build. It then supports
/// one more level, which adds nothing, or keeps its cluster at the level of the last release. Release builds
/// cannot do this, because a cluster at the next level could never run a real version again.
#[cfg(debug_assertions)]
fn test_offset() -> i32 {
    static MARK: &[u8] = b"blixard-node-test-feature-level+0";
    let mark = std::hint::black_box(MARK);
    i32::from(mark.ends_with(b"+1")) - i32::from(mark.ends_with(b"-1"))
}

#[cfg(not(debug_assertions))]
const fn test_offset() -> i32 {
    0
}
