//! A leader can fail between any two requests of a step. Signals cannot hit these moments, so this test
//! advances rollouts itself against a real node, and abandons each step after each of its requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use blixard_api::Client;
use blixard_api::client::{self, Dialer};
use blixard_api::rollout::progress::{Order, Progress, Trials};
use blixard_workflow::run::Runner;
use serde_json::{Value, json};
use tokio::net::UnixStream;
use tokio::sync::Notify;

use super::host::Host;

/// A client that notifies `spent` instead of making more than this number of requests.
fn limited(host: &Host, requests: usize, spent: &Arc<Notify>) -> Client {
    let (socket, made, spent) = (host.folder.path().join("socket"), AtomicUsize::new(0), Arc::clone(spent));
    let dial = move || {
        let (near, mut far) = tokio::io::duplex(1 << 16);
        let (socket, spent) = (socket.clone(), Arc::clone(&spent));
        let is_allowed = made.fetch_add(1, Ordering::Relaxed) < requests;
        tokio::spawn(async move {
            if is_allowed {
                let mut node = UnixStream::connect(socket).await.unwrap();
                tokio::io::copy_bidirectional(&mut far, &mut node).await.ok();
            } else {
                spent.notify_one();
            }
        });
        near
    };
    Client::new(client::Host::InProcess(Dialer(Arc::new(dial))))
}

/// Abandons each step once after this number of requests, or drops its result. Returns the rollout's error,
/// and sets `was_cut` if a step needed more requests.
async fn roll_out(host: &Host, order: Value, requests: usize, was_cut: &mut bool) -> Option<String> {
    resume(host, &serde_json::from_value(order).unwrap(), Trials::new(), requests, was_cut).await
}

async fn resume(
    host: &Host,
    order: &Order,
    trials: Trials,
    requests: usize,
    was_cut: &mut bool,
) -> Option<String> {
    let mut progress = Progress { trials, ..Progress::default() };
    loop {
        let spent = Arc::new(Notify::new());
        let [failing, next] = [requests, usize::MAX].map(|requests| limited(host, requests, &spent));
        let failing = Runner::new(&failing, "default".into(), order);
        tokio::select! {
            biased;
            () = spent.notified() => *was_cut = true,
            _ = failing.advance(&progress) => {}
        }
        let advance = Runner::new(&next, "default".into(), order).advance(&progress).await;
        progress.apply(&advance);
        if advance.has_ended {
            return progress.error.map(|error| error.body.message);
        }
    }
}

fn order(goal: &str, network: &str, health: &str, size_mib: u64, options: &Value) -> Value {
    let spec =
        json!({ "image": "img", "command": ["a"], "network": network, "health": { "command": [health] } });
    let job = json!({ "name": "j", "vms": ["j"], "spec": spec, "job": { "schedule": "0 0 29 2 *" } });
    let application = json!({
        "name": "shop", "services": [{ "name": "app", "vms": ["app-1", "app-2"], "spec": spec }],
        "networks": [{ "name": "one" }, { "name": "two" }], "jobs": [job], "quota": { "vms": 9 },
        "volumes": [{ "name": "spare", "size_mib": size_mib }],
    });
    json!({ "goal": goal, "application": application, "options": options })
}

#[tokio::test]
async fn each_step_can_be_abandoned_after_any_request_and_takes_effect_once() {
    let host = Host::first(&[]);
    let (plain, forced, all) = (json!({}), json!({ "force_recreate": true }), json!({ "volumes": true }));
    let vms =
        || ["app-1", "app-2"].map(|name| host.vm(name)).map(|vm| json!([vm["spec"]["network"], vm["start"]]));
    for requests in 1.. {
        let mut was_cut = false;
        // Another network needs a stop, and another health check only a restart.
        for (order, fails, network, starts) in [
            (order("apply", "one", "healthy", 16, &plain), false, "one", [1, 1]),
            (order("apply", "two", "healthy", 32, &plain), false, "two", [2, 2]),
            (order("apply", "one", "unhealthy", 32, &plain), true, "two", [4, 2]),
            (order("apply", "two", "unhealthy", 32, &plain), true, "two", [6, 2]),
            (order("apply", "two", "healthy", 32, &forced), false, "two", [1, 1]),
        ] {
            let error = roll_out(&host, order, requests, &mut was_cut).await;
            let is_back = error.as_ref().map(|error| error.contains("earlier configuration again"));
            assert_eq!(is_back, fails.then_some(true), "after {requests}: {error:?}");
            assert_eq!(vms(), starts.map(|start| json!([network, start])), "after {requests}");
            host.good("blixard wait --for healthy app-1 app-2");
        }
        assert_eq!(host.kept().len(), 2 * requests);
        assert_eq!(
            roll_out(&host, order("remove", "two", "healthy", 32, &all), requests, &mut was_cut).await,
            None
        );
        assert_eq!(host.good("blixard ps -aq; blixard job ls -q; blixard network ls -q"), "default\n");
        until_gone(&host);
        if !was_cut {
            assert!(requests > 5, "the limit has cut no step short");
            return;
        }
    }
}

fn until_gone(host: &Host) {
    super::host::until("the volume is gone", || {
        host.get("/v1/projects/default/volumes")["items"] == json!([])
    });
}

/// Advances a rollout until its first change of a VM, makes this number of that step's requests, and returns
/// the trials that are stored by then.
async fn replaced(host: &Host, order: &Order, trials: Trials, requests: usize) -> Trials {
    let (mut progress, spent) = (Progress { trials, ..Progress::default() }, Arc::new(Notify::new()));
    loop {
        let changes = progress.current().iter().any(|step| step.view(None).action == "change_vm");
        let client = limited(host, if changes { requests } else { usize::MAX }, &spent);
        let advance = Runner::new(&client, "default".into(), order).advance(&progress).await;
        if !changes || requests == usize::MAX {
            progress.apply(&advance);
        }
        if changes || advance.has_ended {
            return progress.trials;
        }
    }
}

#[tokio::test]
async fn a_rollout_completes_the_change_in_which_the_one_before_it_was_replaced() {
    let host = Host::first(&[]);
    let with =
        |health| serde_json::from_value::<Order>(order("apply", "one", health, 16, &json!({}))).unwrap();
    let finish = async |health, trials| resume(&host, &with(health), trials, usize::MAX, &mut false).await;
    assert_eq!(finish("first", Trials::new()).await, None);
    // The third request changes the VM, and the fourth would start it.
    host.finish("app-1");
    let trials = replaced(&host, &with("healthy"), Trials::new(), 3).await;
    assert_eq!([&host.vm("app-1")["start"], &host.vm("app-1")["generation"]], [1, 2]);
    assert_eq!(finish("healthy", trials).await, None);
    assert_eq!(host.vm("app-1")["start"], 2);

    let trials = replaced(&host, &with("starting"), Trials::new(), usize::MAX).await;
    let trials = replaced(&host, &with("unhealthy"), trials, 3).await;
    assert!(finish("unhealthy", trials).await.is_some());
    assert_eq!(host.vm("app-1")["spec"]["health"]["command"][0], "healthy");
}
