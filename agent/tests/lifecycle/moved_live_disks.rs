//! The named volumes of a VM that moves while it runs: a local one, and one on a storage.
//!
//! A stand-in for `blixard-rbd` shows what the agents ask of it. The service has its own tests with Ceph.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use blixard_agent_api::moves::{Changes, MoveReply, MoveRequest, PartName};
use blixard_agent_api::storage::{Claim, Pool, Space, StoragePlan};
use blixard_agent_api::{HostPlan, MovePlan, MovesPlan, Phase, ProjectName};
use blixard_ipc::Listener;
use blixard_rbd_api::{Reply, Request};
use blixard_vmm_api::snapshot::DISK_PIECE;
use blixard_vmm_api::{MoveId, migration};

use super::agent::{read, vm, write};
use super::moving_pair::{Group, Pair, Side, Step};
use super::resting::is_paused;
use super::templates::until;
use super::volumes::{mounted, named, until_size};

const SIZE: u64 = 64 << 20;

/// The requests that fence or map, each with its claim. While this is locked, none is answered.
type Asked = Arc<Mutex<Vec<(&'static str, u64)>>>;

fn serve_images(side: &mut Side, device: PathBuf) -> Asked {
    let (socket, asked) = (side.agent.path("rbd.sock"), Asked::default());
    let (listener, noted) = (Listener::bind(&socket, 0o600).unwrap(), Arc::clone(&asked));
    let answer = move |request| {
        let (what, image, reply) = match request {
            Request::Check(_) => return Reply::Space(Space::default()),
            Request::Size(_) => return Reply::Size(SIZE),
            Request::Open { image, .. } => ("open", image, Reply::Device),
            Request::Join { image, .. } => ("join", image, Reply::Device),
            Request::TakeOver(image) => ("take over", image, Reply::Done),
            Request::Close(image) => ("close", image, Reply::Done),
            other => panic!("a move must not change an image: {other:?}"),
        };
        noted.lock().unwrap().push((what, image.claim));
        reply
    };
    std::thread::spawn(move || {
        while let Ok(connection) = listener.accept() {
            let Ok(Some(message)) = connection.receive(4096, None) else { continue };
            let reply = answer(message.decode().unwrap());
            let open = || File::options().read(true).write(true).open(&device).unwrap();
            let file = (reply == Reply::Device).then(open);
            let passed: Vec<BorrowedFd> = file.iter().map(AsFd::as_fd).collect();
            connection.send(&reply, &passed, Instant::now() + Duration::from_secs(20)).ok();
        }
    });
    side.agent.options = vec![format!("--rbd={}", socket.display())];
    side.agent.restart();
    asked
}

fn take(asked: &Asked) -> Vec<(&'static str, u64)> {
    let mut all = std::mem::take(&mut *asked.lock().unwrap());
    all.dedup();
    all
}

pub fn local_and_stored() {
    let mut pair = Pair::new();
    // Each host has a device of its own for the image.
    let [of_source, of_target] = [&mut pair.source, &mut pair.target].map(|side| {
        let device = side.agent.path("device");
        File::create(&device).unwrap().set_len(SIZE).unwrap();
        serve_images(side, device)
    });
    let (local, stored) = (named(1, "local"), named(2, "stored"));
    let a = mounted(&stored, "/stored", mounted(&local, "/local", vm(1, "a")));
    pair.group = Group { vms: vec![a.clone()], volumes: vec![local.clone(), stored.clone()] };
    let with = |number, moves| {
        let pool = Pool { cluster: "ceph".into(), user: "blixard".into(), name: "pool".into() };
        let volumes = [(stored.id, Claim { storage: "ceph".into(), number })].into();
        let storage =
            StoragePlan { pools: [("ceph".into(), pool)].into(), volumes, ..StoragePlan::default() };
        HostPlan { storage, moves, ..HostPlan::default() }
    };
    let none = MovesPlan::default;
    pair.source.plan(&pair.group, with(5, none()));
    pair.source.agent.until_phase(a.vm, Phase::Running);
    write(&pair.source.agent, local.id.untyped(), b"one");
    take(&of_source);

    for succeeds in [false, true] {
        pair.id = MoveId::from_u128(pair.id.to_u128() + 1);
        let (id, live) = (pair.id, Some(a.vm));
        let (vms, volumes) = (vec![a.vm], vec![local.id]);
        let moves = vec![MovePlan {
            id,
            project: ProjectName::default(),
            vms,
            volumes,
            stored: vec![stored.id],
            live,
        }];
        pair.source.plan(&pair.group, with(5, MovesPlan { outgoing: moves.clone(), ..none() }));
        pair.target.plan(&pair.group.moved(), with(6, MovesPlan { incoming: moves.clone(), ..none() }));
        pair.take(Step::Describe).unwrap();
        let tracked = pair.manifest.parts.iter().filter(|part| part.changes == Changes::Tracked);
        assert_eq!(
            tracked.map(|part| part.name).collect::<Vec<_>>(),
            [local.id.untyped(), a.vm].map(PartName::Disk)
        );
        pair.take(Step::Prepare).unwrap();
        let mut to = pair.target.ask(id, &MoveRequest::Receive).unwrap().1.unwrap();
        let from = pair.source.ask(id, &MoveRequest::Send).unwrap().1.unwrap();
        assert_eq!((take(&of_source), take(&of_target)), (vec![], vec![("join", 6)]));
        let written = |part| pair.source.ask(id, &MoveRequest::Written { part }).map(|(reply, _)| reply);
        let ranges = vec![(DISK_PIECE, 2 * DISK_PIECE), (SIZE - DISK_PIECE, DISK_PIECE)];
        assert_eq!(written(1), Ok(MoveReply::Ranges { ranges, next: None }));
        assert!(written(0).unwrap_err().message.contains("outside its disk"));
        if !succeeds {
            pair.source.plan(&pair.group, with(5, none()));
            pair.target.run(&Group::default());
            pair.target.until_empty();
            assert!(take(&of_target).iter().all(|(what, _)| *what == "close"));
            continue;
        }
        pair.source.ask(id, &MoveRequest::Vmm(migration::Request::Finish { checksum: false })).unwrap();
        pair.take(Step::Copy).unwrap();
        let mut memory = String::new();
        BufReader::new(from).read_line(&mut memory).unwrap();
        to.write_all(memory.as_bytes()).unwrap();
        assert!(is_paused(&pair.target.agent, a.vm));
        pair.take(Step::Complete).unwrap();

        // The guest continues although Ceph does not answer.
        let away = of_target.lock().unwrap();
        pair.target.plan(&pair.group.moved(), with(6, none()));
        until("the guest to run", || !is_paused(&pair.target.agent, a.vm));
        drop(away);
        until_size(&pair.target.agent, &stored, 64);
        assert_eq!(take(&of_target), [("take over", 6)]);
        let moves = MovesPlan { departed: moves, ..none() };
        pair.source.plan(&Group::default(), HostPlan { moves, ..HostPlan::default() });
        pair.source.agent.until("released", |report| report.volumes.len() == 1);
        assert_eq!(take(&of_source), [("close", 5)]);
        assert_eq!(
            [&pair.source, &pair.target].map(|side| read(&side.agent, local.id.untyped())),
            [*b"one"; 2]
        );
    }
}
