//! Finds firewalld's strict reverse path filter. It drops all IPv6 packets that arrive on the device of a
//! pool address, because no route leads over that device.

use serde_json::Value;

use crate::error::ChangeError;
use crate::nft;

/// Fails if the host has that filter.
pub fn check_ipv6() -> Result<(), ChangeError> {
    if nft::list(&["chain", "inet", "firewalld", "filter_PREROUTING"])?.as_ref().is_some_and(is_strict) {
        return Err(ChangeError::Conflict(
            "firewalld would drop its packets; set IPv6_rpfilter=no (or loose, where firewalld has it) in \
             /etc/firewalld/firewalld.conf, and run firewall-cmd --reload"
                .into(),
        ));
    }
    Ok(())
}

fn is_strict(listing: &Value) -> bool {
    let steps = items(listing, "/nftables").flat_map(|object| items(object, "/rule/expr"));
    steps.flat_map(|step| items(step, "/match/left/fib/flags")).any(|flag| flag == "iif")
}

fn items<'a>(value: &'a Value, pointer: &'static str) -> impl Iterator<Item = &'a Value> {
    value.pointer(pointer).and_then(Value::as_array).into_iter().flatten()
}
