//! The program `blixard-fs`.

fn main() {}
