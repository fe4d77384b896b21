//! What a token may do, and what happens after its end.

use crate::harness::{Case, Cluster, case};

pub const ALL: &[Case] = &[case!(1, all_rights_for_ever_must_be_asked_for)];

fn all_rights_for_ever_must_be_asked_for(c: &Cluster) {
    for (options, lacking) in [
        ("", "--role or --project"),
        ("--ttl never", "--role or --project"),
        ("--role admin", "needs --ttl"),
        ("--role operator", "needs --ttl"),
    ] {
        c.fails(format!("blixard token create {options} wide"), lacking);
    }
    assert!(c.list("token ls").is_empty());
    c.good(
        "blixard token create --role admin --ttl never a; blixard token create --role admin --ttl 1h b
        blixard token create --project shop c; blixard token create --role viewer d",
    );
    let expires: Vec<_> = c.list("token ls").iter().map(|token| token["expires_at_ms"].is_u64()).collect();
    assert_eq!(expires, [false, true, false, false]);
}
