//! A node opens everything that commit dfaad5a1 has stored on one host. `tests/data` has the larger clusters.

use super::recorded::tests_of_each_release;

tests_of_each_release!("dfaad5a1");
