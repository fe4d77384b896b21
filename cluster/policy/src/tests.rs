//! Tests of decisions and of the limits on texts.

use blixard_api::policy::TEXT_BYTES_MAX;
use blixard_api::rights::{Rights, Role};

use super::*;

fn token(name: &str, role: Role, projects: &[&str]) -> Principal {
    let rights = vec![Rights { role, projects: projects.iter().map(|name| (*name).into()).collect() }];
    Principal { is_token: true, name: name.into(), rights, address: None }
}

fn cluster(text: &str) -> Policies {
    check("own", text).unwrap();
    Policies::of_cluster([("own", text)])
}

fn about_web(policies: &Policies, who: &Principal, action: Action) -> Decision {
    decide(policies, None, who, action, &Resource::of(action, "shop".into(), "web"))
}

#[test]
fn the_built_in_roles_fit_the_schema() {
    assert_eq!(check(ROLES_NAME, ROLES), Ok(()));
}

#[test]
fn the_manual_names_every_action() {
    let page = include_str!("../../../docs/reference/policies.md");
    let missing: Vec<_> =
        Action::ALL.iter().filter(|action| !page.contains(&format!("`{action}`"))).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn a_forbid_by_label_wins_over_every_role_and_is_named() {
    let policies = cluster(
        r#"@id("shell") forbid (principal, action in [Action::"vm:exec", Action::"vm:console"], resource)
           when { resource.hasTag("env") && resource.getTag("env") == "prod" };"#,
    );
    let (admin, mut web) =
        (token("root", Role::Admin, &[]), Resource::of(Action::VmExec, "shop".into(), "web"));
    let decision = |action, web: &Resource| decide(&policies, None, &admin, action, web);
    assert_eq!(decision(Action::VmExec, &web), Decision::Permitted("roles#admin".into()));
    web.labels.insert("env".into(), "prod".into());
    assert_eq!(decision(Action::VmExec, &web), Decision::Forbidden("own#shell".into()));
    assert!(decision(Action::VmStop, &web).permits());
}

#[test]
fn a_permit_adds_to_a_role_and_can_depend_on_the_address() {
    let policies = cluster(
        r#"permit (principal == Token::"ci", action == Action::"vm:restart", resource in Project::"shop")
           when { context has address && context.address.isInRange(ip("192.0.2.0/24")) };"#,
    );
    let from =
        |name, address: &str| Principal { address: address.parse().ok(), ..token(name, Role::Viewer, &[]) };
    for (who, action, permits) in [
        (from("ci", "192.0.2.7"), Action::VmRestart, true),
        (from("ci", "::ffff:192.0.2.7"), Action::VmRestart, true),
        (from("ci", "198.51.100.7"), Action::VmRestart, false),
        (from("ci", ""), Action::VmRestart, false),
        (from("ci", "192.0.2.7"), Action::VmStop, false),
        (from("other", "192.0.2.7"), Action::VmRestart, false),
    ] {
        assert_eq!(about_web(&policies, &who, action).permits(), permits, "{who:?} {action}");
    }
}

#[test]
fn a_project_can_neither_lock_out_admins_of_the_cluster_nor_give_their_rights_away() {
    let roles = Policies::of_cluster([]);
    let with = |text, who: &Principal, action| {
        let project = Policies::of_project("shop".into(), [("own", text)]);
        decide(&roles, Some(&project), who, action, &Resource::of(action, "shop".into(), "web"))
    };
    let (none, all) = ("forbid (principal, action, resource);", "permit (principal, action, resource);");
    assert!(with(none, &token("root", Role::Operator, &[]), Action::VmStop).permits());
    let tenant = token("tenant", Role::Admin, &["shop"]);
    assert_eq!(with(none, &tenant, Action::VmStop), Decision::Forbidden("shop/own".into()));
    assert!(with(all, &token("guest", Role::Viewer, &["other"]), Action::VmStop).permits());
    assert_eq!(with(all, &tenant, Action::QuotaSet), Decision::Unpermitted);
}

#[test]
fn a_policy_that_cannot_be_evaluated_or_read_refuses() {
    let overflows = cluster("forbid (principal, action, resource) when { 9223372036854775807 + 1 > 0 };");
    for policies in [overflows, Policies::of_cluster([("own", "from a later version")])] {
        let decision = about_web(&policies, &token("root", Role::Admin, &[]), Action::VmRead);
        assert!(matches!(&decision, Decision::Failed { policy, .. } if policy == "own"), "{decision:?}");
    }
}

#[test]
fn wrong_texts_are_refused_with_line_and_cause() {
    let many = "permit (principal, action, resource);".repeat(33);
    for (text, expected) in [
        ("\npermit (principal, action resource);", "line 2: "),
        ("permit (principal, action == Action::\"vm:exce\", resource);", "did you mean"),
        ("permit (principal, action, resource)\nwhen { resource.owner == 1 };", "line 2: "),
        ("forbid (principal, action == Action::\"vm:create\", resource is Vm);", "line 1: "),
        ("permit (principal == ?principal, action, resource);", "templates"),
        ("// nothing", "has 0 statements"),
        (&many, "has 33 statements"),
        (&" ".repeat(TEXT_BYTES_MAX + 1), "at most 16384"),
    ] {
        let error = check("own", text).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn nesting_that_doubles_the_time_of_a_decision_is_refused() {
    let when = |test: &str| check("own", &format!("permit (principal, action, resource) when {{ {test} }};"));
    let test = r#"is Token in Role::"admin""#;
    assert_eq!(when(&format!("principal {test} && resource is Vm")), Ok(()));
    let error = when(&format!("(if principal {test} then principal else principal) {test}")).unwrap_err();
    assert!(error.to_string().contains("another `is`"), "{error}");
}

#[test]
fn a_pattern_that_takes_long_to_match_is_refused() {
    let like = |length: usize| {
        let pattern = "a".repeat(length - 1);
        check(
            "own",
            &format!(r#"permit (principal, action, resource) when {{ resource.name like "*{pattern}" }};"#),
        )
    };
    assert_eq!(like(64), Ok(()));
    let error = like(65).unwrap_err();
    assert!(error.to_string().contains("more than 64 characters"), "{error}");
}

#[test]
fn no_nesting_overflows_the_stack() {
    let nested = |open: &str, close: &str, depth: usize| {
        let (open, close) = (open.repeat(depth), close.repeat(depth));
        format!("permit (principal, action == Action::\"vm:stop\", resource) when {{ {open}true{close} }};")
    };
    let forms =
        [("(", ")"), ("[", "]"), ("{a:", "}"), ("if true then ", " else true"), ("true&&", ""), ("", ".a")];
    for (open, close) in forms.into_iter().chain([("(", ""), ("!(", ")"), ("1+", "")]) {
        let text = nested(open, close, (TEXT_BYTES_MAX - 100) / (open.len() + close.len()));
        assert!(check("own", &text).is_err(), "{open}");
    }
    // The deepest text that is accepted is evaluated on a stack like those of the node's threads.
    let texts = (1..100).map(|depth| nested("if true then ", " else false", depth));
    let deepest = texts.take_while(|text| check("own", text).is_ok()).last().unwrap();
    let decision = about_web(&cluster(&deepest), &token("t", Role::Viewer, &[]), Action::VmStop);
    assert_eq!(decision, Decision::Permitted("own".into()));
}

#[test]
fn a_right_holds_for_any_vm_with_some_labels_only_if_no_name_and_no_further_label_can_take_it() {
    let prod = r#"resource.hasTag("env") && resource.getTag("env") == "prod""#;
    let dev = prod.replace("prod", "dev");
    let when = |test: &str| format!("resource) when {{ {test} }}");
    // The rest of a statement, and whether it may apply to a VM with env=dev, and whether it always does.
    for (rest, may_apply, always_applies) in [
        (when(prod), false, false),
        (when(&dev), true, true),
        (format!("resource) unless {{ {prod} }}"), true, true),
        (when(r#"resource.hasTag("team")"#), true, false),
        (when(r#"!resource.hasTag("team")"#), true, false),
        (r#"resource) unless { resource.hasTag("team") }"#.into(), true, false),
        (when(&format!(r#"resource.hasTag("team") && {prod}"#)), false, false),
        (when(&format!(r#"resource.name like "db*" || {dev}"#)), true, true),
        (when(r#"resource.name != "db""#), true, false),
        (when("resource.hasTag(principal.name)"), true, false),
        (when(r#"if principal.name == "ci" then resource.name == "db" else false"#), true, false),
        (when(r#"if principal.name == "other" then resource.name == "db" else false"#), false, false),
        (when(r#"if resource.name == "db" then principal.name == "ci" else false"#), true, false),
        (when(r#"[Vm::"shop/db"].contains(resource)"#), true, false),
        (when(r#"resource in [Vm::"shop/db"]"#), true, false),
        (when(r#"Vm::"shop/db".hasTag("env")"#), true, false),
        (when(r#"resource is Vm in Project::"shop" && resource.project == "shop""#), true, true),
        (r#"resource == Vm::"shop/db")"#.into(), true, false),
        (r#"resource == Vm::"other/db")"#.into(), false, false),
        (r#"resource in Project::"shop")"#.into(), true, true),
    ] {
        let any = Resource::any(Action::VmUpdate, "shop".into(), &[("env".into(), "dev".into())].into());
        let decision = |effect: &str, role| {
            let policies =
                cluster(&format!(r#"{effect} (principal, action == Action::"vm:update", {rest};"#));
            decide(&policies, None, &token("ci", role, &["shop"]), Action::VmUpdate, &any)
        };
        let forbidden = decision("forbid", Role::User);
        assert_eq!(forbidden == Decision::Forbidden("own".into()), may_apply, "{rest}: {forbidden:?}");
        assert_eq!(forbidden.permits(), !may_apply, "{rest}: {forbidden:?}");
        assert_eq!(decision("permit", Role::Viewer).permits(), always_applies, "{rest}");
    }
}
