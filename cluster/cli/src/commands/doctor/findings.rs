//! Findings as text and as an exit code.

use blixard_api::server::Finding;
use blixard_doctor::{BAD, OK};

use crate::error::code;
use crate::output::{Table, printable};

pub fn exit_code<'a>(findings: impl IntoIterator<Item = &'a Finding>) -> u8 {
    if findings.into_iter().any(|f| f.state == BAD) { code::ERROR } else { 0 }
}

pub fn text(findings: &[Finding]) -> String {
    let mut table = Table::new(&["CHECK", "STATE", "FOUND"]);
    for f in findings {
        table.row(vec![f.check.clone(), f.state.clone(), f.found.clone()]);
    }
    let fixes = findings.iter().filter(|f| f.state != OK);
    let fixes = fixes.filter_map(|f| Some((f.check.clone(), f.fix.as_ref()?)));
    table.render() + &what_to_do(fixes)
}

pub fn what_to_do<'a>(fixes: impl Iterator<Item = (String, &'a String)>) -> String {
    let fixes: Vec<String> =
        fixes.map(|(check, fix)| format!("  {}: {}\n", printable(&check), printable(fix))).collect();
    if fixes.is_empty() { String::new() } else { format!("\nWhat to do:\n{}", fixes.concat()) }
}
