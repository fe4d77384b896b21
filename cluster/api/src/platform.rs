//! The platforms that users name for images.

/// The level of amd64, from 1 to 4, in any spelling that Docker takes. `None` if VMs cannot run the platform.
pub fn amd64_level(platform: &str) -> Option<u8> {
    let platform = platform.to_ascii_lowercase();
    let rest = platform.trim_prefix("linux/");
    let (architecture, variant) = rest.split_once('/').unwrap_or((rest, "v1"));
    let level = variant.strip_prefix('v')?.parse().ok().filter(|level| (1..=4).contains(level));
    level.filter(|_| matches!(architecture, "" | "linux" | "amd64" | "x86_64" | "x86-64"))
}
