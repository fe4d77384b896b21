//! What users type.

use clap::Parser;

use super::cli::Command;
use super::*;
use crate::commands::token::TokenCommand;

fn parse(words: &str) -> Result<Cli, clap::Error> {
    Cli::try_parse_from(std::iter::once("blixard").chain(words.split_whitespace()))
}

#[test]
fn the_definition_of_the_command_line_is_valid() {
    Cli::command().debug_assert();
}

#[test]
fn command_lines_of_docker_and_kubectl_are_accepted() {
    for good in [
        "kill -s SIGHUP a b",
        "run -d --rm img",
        "update --keep web",
        "run -it --rm --name x --cpus 2 -m 512M img sh",
        "run -d --wait ready --timeout 2m --network none --kernel k img",
        "fork web",
        "fork web a b --no-wait",
        "fork --suspended web warm",
        "fork -n 3 --timeout 2m web",
        "ps -a -l a=b -l c=d -w",
        "ps -aq",
        "-H http://127.0.0.1:1 -p other -o json ps",
        "ps -o wide -p other",
        "logs -f --tail 10 web",
        "logs -n 10 web",
        "logs --since 10m --until 2026-01-31T14:00:00Z -t web db",
        "logs -l app=web --no-prefix",
        "stats",
        "stats --no-stream web db",
        "top -d 5s --sort memory",
        "events -f --since 1h --filter type=vm --filter event=ended",
        "ps -f status=exited --filter name=web,node=a --sort -memory",
        "logs -f --raw web",
        "run --raw img",
        "exec -it web sh",
        "exec -dit --tag shell web sh",
        "process attach -i --unread web shell",
        "process kill -s TERM web 57",
        "exec -i -e A=b -w /srv -u 1:2 web cat -n",
        "exec web -- ls -l",
        "cp -aL web:/etc/hosts .",
        "cp - web:/srv",
        "cp web:/srv -",
        "exec --env-file a --env-file b -e A=b web env",
        "run --env-file a img",
        "console web",
        "stop -t 0 a b c",
        "stop -t 1m a",
        "run --cpus 0.5 img",
        "start --wait none a",
        "start --wait ready a",
        "start --rescue a",
        "restart -t 30 a b",
        "rename a b",
        "run -d --restart on-failure:3 img",
        "apply -f shop.yaml --take-over --dry-run",
        "apply --rollback -f shop.yaml",
        "apply --rollback=shop",
        "scale web=3 worker=0",
        "compose -f a.yaml -f b.yaml --project-name shop up -d --build --scale web=2 web",
        "compose up --wait",
        "compose logs -f --tail 10 -t web",
        "compose restart -t 5 web",
        "compose pull -q --ignore-pull-failures --include-deps web",
        "compose --env-file a --env-file b --project-directory c --ansi never --progress plain config -q",
        "compose up -V -t 3 --no-deps --pull always --quiet-pull --exit-code-from test --no-color test",
        "compose run --rm -it -e A=b -v ./a:/a --entrypoint sh web -c true",
        "compose exec --interactive=false -T --index 2 web ls -l",
        "compose build --no-cache --pull --build-arg A=b",
        "build -t a -t a:1 -f - --build-arg A=b --target t --no-cache --pull --label a --rm --load .",
        "builder prune -af",
        "compose rm -fsv web",
        "update -m 1G --cpus 2 a b",
        "update a --image nginx:1.27 -e A=b -e C- --restart always --now -- nginx -g x",
        "update --dry-run --disk 20G a",
        "rm -f a b",
        "rm -f --wait a",
        "rm --no-wait a",
        "wait --for ready --timeout 120s a",
        "inspect a b",
        "image import - --name x",
        "image import x.tar",
        "image ls -q",
        "image rm a b",
        "pull ghcr.io/org/app:1",
        "image pull --platform linux/amd64/v3 app",
        "image tag a b",
        "image prune -af",
        "image save a b -o a.tar",
        "-o json image save a",
        "save --output a.tar a",
        "image prune --dry-run -o json",
        "run --pull always --platform linux/amd64 img",
        "run --pull=never img",
        "images -q",
        "rmi a b",
        "tag a b",
        "load -i a.tar",
        "kernel import",
        "kernel import --release 6.1.0",
        "kernel import --kernel k --modules m --name n",
        "kernel ls",
        "cluster init",
        "cluster init --address 192.0.2.1:7440",
        "cluster status -o json",
        "cluster transfer-leader",
        "cluster token create --ttl 10m",
        "join blixard-join.x",
        "join blixard-join.x --address 192.0.2.2:7440",
        "join -",
        "node ls -o wide",
        "node rm a b",
        "token create ci --role admin --ttl 30m",
        "token create ci --role admin --ttl never",
        "token create ci --project a --project b --role viewer",
        "run -P --publish 8080:80 --publish 127.0.0.1::53/udp --network db --ip 10.64.0.9 img",
        "run --net none img",
        "port web",
        "port web 53/udp",
        "run --schedule @daily --retries 3 --deadline 1h --keep-runs 5 img",
        "job ls",
        "job ls backup",
        "job inspect a b",
        "job logs -f backup 7",
        "job run -f backup",
        "job pause a b",
        "job resume a",
        "job rm a b",
        "network create db",
        "network create --subnet 10.20.0.0/16 db",
        "network ls -p shop",
        "network rm a b",
        "network inspect a",
        "network allow web db",
        "network create --ipv6 db",
        "network update --ipv6-names web db",
        "network update --ipv6-names=false db",
        "network deny ops/default db",
        "volume ls --node a",
        "volume rm 01ARZ3 01ARZ4",
        "volume attach 01ARZ3 web",
        "volume create --size 20G -l a=b --node n data",
        "volume grow data +5G",
        "volume update --standby 5s data logs",
        "start --from-standby --yes db",
        "volume rm --snapshots data",
        "volume snapshot data",
        "volume clone data@before check",
        "volume export data -o data.img",
        "volume import --size 2G data -",
        "run -v data:/srv:ro -v ./site:/www --mount type=volume,src=a,dst=/a,readonly img",
        "snapshot web",
        "snapshot web before",
        "snapshot ls",
        "snapshot ls web",
        "snapshot rm web@before",
        "volume rm data",
        "storage add ceph --pool vms --user client.blixard --cluster backup --default",
        "storage add ceph --pool=vms",
        "storage list",
        "storage inspect a b",
        "storage rm --force a",
        "volume create --storage ceph data",
        "volume clone --storage local --node a data copy",
        "volume move data --storage ceph --detach",
        "volume move vm:web --storage local --node a",
        "volume move --cancel data",
        "run -d --storage ceph -v cache:/cache:size=1G,storage=local img",
        "defaults set --cluster --storage none",
        "restore --stop web before",
        "-H https://192.0.2.1:7440 --token t ps",
        "run --dry-run --explain --constraint zone=a --toleration gpu --anti-affinity web:zone --priority 7 img",
        "run -d --accelerator gpu=2 --preempt cost-aware --preempt-grace 1m --restart on-failure --on-node-loss wait img",
        "node cordon a",
        "node drain --grace 60s a",
        "node reboot --for 5m a",
        "run -d --restart no img",
        "run -dit img",
        "run -d --restart never img",
        "run -d --restart unless-stopped img",
        "node set --label zone=a --taint gpu:no-schedule --overcommit-memory 150 a",
        "doctor --fix",
        "dev --state s --run r --keep",
        "dev -- make test",
        "version",
        "completion zsh",
    ] {
        let parsed = parse(good);
        assert!(parsed.is_ok(), "{good}: {:?}", parsed.err());
    }
}

#[test]
fn invalid_command_lines_are_refused() {
    for wrong in [
        "",
        "run",
        "run -m 512 img",
        "storage add ceph",
        "volume move data",
        "volume move data --cancel --storage ceph",
        "run --timeout soon img",
        "run --pull sometimes img",
        "pull",
        "run -e =x img",
        "run --restart always:3 img",
        "run --restart on-failure:often img",
        "apply",
        "scale web",
        "fork",
        "fork -n 0 web",
        "exec web",
        "exec --tag shell web sh",
        "exec -d --tag 57 web sh",
        "process kill web",
        "stop",
        "stop -t -1 web",
        "update",
        "rename a",
        "run --publish 80:80/sctp img",
        "run --publish 8000-8010:80-81 img",
        "port web http",
        "network allow a",
        "network update db",
        "network update --ipv6-names false db",
        "rm --wait --no-wait a",
        "kernel import --kernel k",
        "kernel import --release r --kernel k --modules m",
        "ps -o xml",
        "ps --filter colour=red",
        "ps --sort colour",
        "logs",
        "logs -l a=b web",
        "logs --since soon web",
        "wait --for ever a",
        "token create ci --role root",
        "image",
    ] {
        let error = parse(wrong).expect_err(wrong);
        assert!(error.use_stderr() || wrong.is_empty() || wrong == "image", "{wrong}");
    }
}

#[test]
fn a_token_is_limited_to_the_projects_that_were_named_and_to_none_otherwise() {
    let projects = |words: &str| match parse(words).unwrap().command {
        Command::Token(TokenCommand::Create { projects, .. }) => projects,
        _ => panic!("{words}"),
    };
    assert_eq!(projects("token create ci"), [""; 0]);
    assert_eq!(projects("token create ci --project a -p b"), ["a", "b"]);
    assert_eq!(projects("-p a token create ci"), ["a"]);
    assert_eq!(parse("ps -p a").unwrap().global.project, Some("a".into()));
}

#[test]
fn everything_after_the_name_of_a_vm_is_the_command() {
    let Command::Exec(exec) = parse("exec -i pod/web sh -c -t --name x").unwrap().command else { panic!() };
    assert_eq!(exec.vm.vm, "web");
    assert_eq!(exec.command, ["sh", "-c", "-t", "--name", "x"]);
    assert!(exec.interactive && !exec.tty);
}

#[test]
fn a_command_means_the_same_whether_it_is_parsed_alone_or_among_all_commands() {
    let words = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
    let meaning =
        |matches| format!("{:?}", <Cli as clap::FromArgMatches>::from_arg_matches(&matches).unwrap());
    for line in [
        "blixard run busybox",
        "blixard run -dp 8080:80 -p shop -o json -q -H unix:///run/x -e A=1 --memory 1G nginx",
        "blixard run --rm -it busybox sh -p 80 --help",
        "blixard exec -i -p shop web sh -p 80 --help",
        "blixard restart web db",
        "blixard rm -f -q web",
        "blixard start web -o json",
        "blixard stop -t 0 web",
        "blixard -H ps -q ps -a",
        "blixard -p web compose -p shop up -d",
        "blixard volume rm -p shop data",
    ] {
        let among_all = parse_with(Cli::command(), &words(line)).unwrap();
        assert_eq!(meaning(parse_alone(&words(line)).unwrap()), meaning(among_all), "{line}");
    }
    let all = Cli::command();
    for (name, define) in ALONE {
        let (alone, among_all) = (define(clap::Command::new(name)), all.find_subcommand(name).unwrap());
        let parts = |it: &clap::Command| {
            format!("{:?}", (Vec::from_iter(it.get_arguments()), Vec::from_iter(it.get_subcommands())))
        };
        assert!(parts(&alone) == parts(among_all), "{name}");
    }
    for line in ["blixard volume", "blixard run", "blixard run --help", "blixard run --memory x busybox"] {
        let among_all = parse_with(Cli::command(), &words(line)).unwrap_err();
        assert_eq!(super::parse(&words(line)).unwrap_err().to_string(), among_all.to_string(), "{line}");
    }
}
