//! The name of a run. Its network, image and kernel have this name, and the names of its VMs begin with it.
//! It contains the number of the node, so that a run leaves those on other nodes alone.

use blixard_api::ProjectStr;

/// The project of all runs. It is always the same, so that a run finds what a killed one has left.
pub const PROJECT: &ProjectStr = ProjectStr::new("blixard-bench");
/// The label of VMs that holds the name.
pub const LABEL: &str = "blixard-density";
const RANDOM_DIGITS: usize = 8;

/// A name for a run on this node.
pub fn new(node: u64, random: u128) -> String {
    format!("{}{:0RANDOM_DIGITS$x}", prefix(node), random & 0xffff_ffff)
}

fn prefix(node: u64) -> String {
    format!("{LABEL}-{node:x}-")
}

/// Whether this is the name of a run on this node.
pub fn is_of_node(name: &str, node: u64) -> bool {
    let random = name.strip_prefix(&prefix(node));
    random.is_some_and(|it| it.len() == RANDOM_DIGITS && it.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// The name of a VM of a run.
pub fn of_vm(run: &str, number: u32) -> String {
    format!("{run}-{number}")
}

/// Whether [`of_vm`] has made this name. A user's fork of such a VM has its label, but another name.
pub fn is_of_vm(name: &str, run: &str) -> bool {
    let number = name.strip_prefix(run).and_then(|rest| rest.strip_prefix('-'));
    number.is_some_and(|number| number.parse::<u32>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_names_that_a_run_on_this_node_makes_are_recognised() {
        let run = new(1, 0xaf);
        assert!(is_of_node(&run, 1) && !is_of_node(&run, 2) && !is_of_node(&new(0x11, 0xaf), 1));
        for other in ["web", LABEL, "blixard-density-1-mine", &format!("{run}0"), &format!("{run}:old")] {
            assert!(!is_of_node(other, 1), "{other}");
        }
        assert!(is_of_vm(&of_vm(&run, 7), &run));
        assert!(!is_of_vm(&run, &run) && !is_of_vm(&format!("{run}-7-fork"), &run));
    }

    #[test]
    fn the_longest_name_is_valid() {
        blixard_api::check_name(&of_vm(&new(u64::MAX, u128::MAX), u32::MAX), false).unwrap();
    }
}
