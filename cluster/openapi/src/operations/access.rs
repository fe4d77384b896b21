//! Operations on tokens and policies.

use blixard_api::cluster::{CreateToken, TokenView};
use blixard_api::policy::{PolicyView, PutPolicy, TestPolicies, Verdict};

use crate::operation::{Operation, op};
use crate::parameters::CONSISTENT;
use crate::schemas::{empty, one, page};

const ONCE: &str = "Only this response has the secret. So a repetition with the same key gets 409.";

pub fn tokens() -> Vec<Operation> {
    let token = one::<TokenView>;
    let create = |request, id, summary| {
        op(request, id, summary).note(ONCE).body(one::<CreateToken>).created(token).fails(&[507])
    };
    vec![
        op("GET /v1/tokens", "listTokens", "List the API tokens").ok(page::<TokenView>),
        create("POST /v1/tokens", "createToken", "Create or replace an API token").changes(),
        op("GET /v1/tokens/{name}", "getToken", "Describe an API token").reads(token),
        op("DELETE /v1/tokens/{name}", "deleteToken", "Revoke an API token").changes().ok(empty),
        op("GET /v1/join-tokens", "listJoinTokens", "List the join tokens").tagged().ok(page::<TokenView>),
        create("POST /v1/join-tokens", "createJoinToken", "Create a token that admits one node").changes(),
        op("DELETE /v1/join-tokens/{name}", "deleteJoinToken", "Revoke a join token").changes().ok(empty),
    ]
}

pub fn policies() -> Vec<Operation> {
    let of_scope = |(prefix, scope): (&str, &str)| {
        let at = |method, rest, (verb, noun), summary| {
            op(&format!("{method} {prefix}policies{rest}"), &format!("{verb}{scope}{noun}"), summary)
        };
        [
            at("GET", "", ("list", "Policies"), "List the policies")
                .shared(CONSISTENT)
                .ok(page::<PolicyView>),
            at("GET", "/{name}", ("get", "Policy"), "Read a policy").reads(one::<PolicyView>),
            at("PUT", "/{name}", ("put", "Policy"), "Create or replace a policy")
                .body(one::<PutPolicy>)
                .fails(&[507])
                .changes()
                .ok(one::<PolicyView>),
            at("DELETE", "/{name}", ("delete", "Policy"), "Remove a policy").changes().ok(empty),
            at("POST", ":test", ("test", "Policies"), "Ask whether a token may take an action")
                .body(one::<TestPolicies>)
                .ok(one::<Verdict>)
                .fails(&[404]),
        ]
    };
    [("/v1/", "Cluster"), ("P/", "Project")].into_iter().flat_map(of_scope).collect()
}
