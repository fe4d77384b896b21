//! Arguments that name VMs.

use clap::Args;

/// One VM.
#[derive(Debug, Args)]
pub struct VmArg {
    /// Name, id or unambiguous prefix of an id
    #[arg(value_parser = parse_vm)]
    pub vm: String,
}

/// Reads the name of a VM, also as kubectl writes it: `pod/web`. Names have no slash.
pub fn parse_vm(text: &str) -> Result<String, !> {
    const KINDS: [&str; 7] = ["vm", "pod", "pods", "deploy", "deployment", "sts", "statefulset"];
    let name = text.split_once('/').filter(|(kind, _)| KINDS.contains(kind)).map_or(text, |(_, name)| name);
    Ok(name.to_owned())
}

/// Some VMs.
#[derive(Debug, Args)]
pub struct VmArgs {
    /// Names, ids or unambiguous prefixes of ids
    #[arg(required = true, value_name = "VM", value_parser = parse_vm)]
    pub vms: Vec<String>,
}
