//! Environment values and cloud-init data are encrypted at rest.

use crate::harness::Case;

pub const ALL: &[Case] = &[];
