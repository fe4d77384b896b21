//! Measures a permission check with the built-in roles and 20 policies, which all apply to the action.
//!
//! `cargo run --release -p blixard-policy --example check`
#![expect(clippy::print_stdout, reason = "the figures are the result")]

use std::hint::black_box;
use std::time::{Duration, Instant};

use blixard_api::rights::{Rights, Role};
use blixard_policy::{Action, Policies, Principal, Resource, TextError, check, decide};

/// mimalloc, as in the node.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const TIME: Duration = Duration::from_secs(2);

fn policy(number: usize) -> String {
    match number % 4 {
        0 => format!(
            r#"forbid (principal, action in Action::"write", resource)
               when {{ resource.hasTag("env") && resource.getTag("env") == "locked-{number}" }};"#
        ),
        1 => format!(r#"permit (principal == Token::"team-{number}", action, resource in Project::"shop");"#),
        2 => format!(
            r#"forbid (principal, action == Action::"vm:exec", resource)
               when {{ resource.name like "db-{number}-*" }} unless {{ principal in Role::"admin" }};"#
        ),
        _ => format!(
            r#"forbid (principal, action, resource)
               when {{ context has address && context.address.isInRange(ip("198.51.{number}.0/24")) }};"#
        ),
    }
}

fn main() -> Result<(), TextError> {
    // Cedar checks how much stack is left. For the main thread musl reports only what is mapped so far.
    std::thread::spawn(measure).join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn measure() -> Result<(), TextError> {
    let texts: Vec<_> = (0..20).map(|number| (format!("policy-{number}"), policy(number))).collect();
    texts.iter().try_for_each(|(name, text)| check(name, text))?;
    for count in [0, texts.len()] {
        let policies = texts.iter().take(count).map(|(name, text)| (name.as_str(), text.as_str()));
        let policies = Policies::of_cluster(policies);
        let (begin, mut times) = (Instant::now(), Vec::new());
        while begin.elapsed() < TIME {
            // A node builds principal and resource for each request, so that is measured too.
            let start = Instant::now();
            let rights = vec![Rights { role: Role::Operator, projects: vec!["shop".into()] }];
            let address = Some([192, 0, 2, 7].into());
            let principal = Principal { is_token: true, name: "ci".into(), rights, address };
            let mut web = Resource::of(Action::VmExec, "shop".into(), "web");
            web.labels.extend([("env".into(), "prod".into()), ("app".into(), "web".into())]);
            let decision = decide(&policies, None, black_box(&principal), Action::VmExec, &web);
            times.push(start.elapsed());
            if !decision.permits() {
                return Err(TextError(vec![format!("the request is refused: {decision:?}")]));
            }
        }
        times.sort();
        let at = |percent: usize| times.get(times.len() * percent / 100).copied().unwrap_or_default();
        println!("{count:2} policies: median {:?}, 99 % within {:?}", at(50), at(99));
    }
    Ok(())
}
