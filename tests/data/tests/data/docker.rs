//! The real `docker` client keeps and deletes data through the gateway as it does with Docker.

use serde_json::{Value, json};

use crate::harness::{Case, Cluster, Process, case};
use crate::image_defaults::{push, start_registry};

pub const ALL: &[Case] = &[
    case!(1, docker_create_gives_the_vm_of_blixard_create_or_names_the_field),
    case!(1, containers_pass_on_ports_addresses_and_volumes),
    case!(1, exit_codes_reach_the_client_and_prunes_spare_what_docker_has_not_made),
    case!(1, docker_changes_only_the_images_of_its_project),
];

/// Starts a gateway. `./d` is its client, without the settings of this machine's user.
fn serve(c: &Cluster) -> Option<Process> {
    if !blixard_needs::program("docker") {
        return None;
    }
    let gateway = c.spawn("blixard docker serve --socket d.sock >host");
    c.until("grep -q DOCKER_HOST=unix:// host");
    c.write("d", "#!/bin/sh\nexec env -i PATH=\"$PATH\" DOCKER_CONFIG=. \"$(cat host)\" docker \"$@\"\n");
    assert_eq!(c.good("chmod +x d; stat -c %a d.sock"), "600");
    Some(gateway)
}

fn docker_create_gives_the_vm_of_blixard_create_or_names_the_field(c: &Cluster) {
    let Some(_gateway) = serve(c) else { return };
    c.good("./d network create front; mkdir site");
    for line in [
        "-v $PWD/site:/site:ro img serve",
        "-m 96M --cpus 1.5 -e A=b=c -e UNSET -l k=v -w /srv -u 1:2 --stop-timeout 3 --stop-signal INT img a -b",
        "--entrypoint serve --cap-drop ALL --cap-add chown --ulimit nofile=5:6 --sysctl net.a=1 --pids-limit 9 \
         --security-opt no-new-privileges --group-add 7 --oom-score-adj -3 --init --cpu-shares 2 img",
        "-v data:/a:ro --mount type=tmpfs,dst=/c,tmpfs-mode=700 --tmpfs /d:size=1m --read-only \
         --shm-size 8m --mount src=data,dst=/e,volume-nocopy,ro img serve",
        "--network front --network-alias www --add-host a:192.0.2.1 --dns 192.0.2.2 --dns-search b.test \
         --health-cmd 'a b' --health-interval 1500ms --health-retries 2 --restart on-failure:3 img serve",
    ] {
        let restart = if line.contains("--restart") { "" } else { "--restart no" };
        let made = ["blixard", "./d"].map(|client| {
            c.good(format!("{client} create --name vm --hostname h --pull never {restart} {line}"));
            let mut vm = c.vm("vm");
            c.good("blixard rm vm");
            // The gateway has its record, and expects a client for the output.
            let differing = ["annotations", "stdio", "cmdline"];
            vm["spec"].as_object_mut().unwrap().retain(|key, _| !differing.contains(&key.as_str()));
            vm["attachments"]["tmpfs"]
                .as_array_mut()
                .into_iter()
                .for_each(|all| all.sort_by_key(Value::to_string));
            json!([vm["spec"], vm["attachments"]])
        });
        assert_eq!(made[0], made[1], "{line}");
    }
    for (option, field) in [
        ("--pid host", "HostConfig.PidMode"),
        ("--network host", "HostConfig.NetworkMode"),
        ("--device /dev/kvm", "HostConfig.Devices"),
        ("--log-driver syslog", "HostConfig.LogConfig.Type"),
        ("--device-read-bps /dev/sda:1mb", "HostConfig.BlkioDeviceReadBps"),
        ("--network front --ip6 fd00::5", "IPAMConfig.IPv6Address"),
        ("-v /anonymous -v /proc:/host", "/proc"),
        ("--network back", "network back not found"),
    ] {
        c.fails(format!("./d create {option} img serve"), field);
    }
    c.fails("./d create $(seq -f --dns-search=d%g 5000) img serve", "more than 4096 entries");
    c.fails("./d create $(seq -f --volume=/v%g 5000) img serve", "more than 4096 entries");
    c.fails("./d create img $(seq 20001)", "more than 20000 values");
    c.fails("./d ps $(seq -f --filter=name=%g 65)", "too many or too large patterns");
    c.fails("./d ps -f 'name=a{200000}'", "too many or too large patterns");
    c.fails("./d inspect nothing", "o such object");
    c.fails("./d create --pull never other", "No such image: other");
    assert_eq!(c.good("./d ps -aq; ./d volume ls -q"), "data");
}

fn containers_pass_on_ports_addresses_and_volumes(c: &Cluster) {
    let Some(_gateway) = serve(c) else { return };
    c.good("./d network create --subnet 172.28.0.0/24 --label tier=back net");
    let same = "-m 64M -p 8080:80 --network net --ip 172.28.0.9 -v rows:/rows img serve";
    c.good(format!("./d run -d --name old {same}; blixard exec old put /rows/a kept"));
    // Compose replaces a container in this order.
    c.good(format!("./d create --name new {same}"));
    c.fails(format!("./d create --name old {same}"), "already in use");
    c.fails("./d start new", "old");
    c.fails("./d rm old", "stop the container before");
    c.good("./d stop old; ./d start new");
    c.has("new", "/rows/a", "kept");
    let show = "./d inspect -f '{{.State.Status}} {{.NetworkSettings.Networks.net.IPAddress}}'";
    assert_eq!(
        c.good(format!("{show} new old; ./d port new 80")),
        "running 172.28.0.9\nexited \n0.0.0.0:8080"
    );
    c.good(
        "./d kill new; ./d start old; ./d rename old web; ./d pause web; ./d unpause web; ./d restart web",
    );
    assert_eq!(c.good(format!("{show} web; ./d port web 80")), "running 172.28.0.9\n0.0.0.0:8080");
    c.fails("./d update -m 128M web", "Memory");
    c.fails("./d network disconnect net web", "stop web first");
    c.good(
        "./d update --restart always web; ./d update -m 128M new; ./d network connect --alias db bridge new",
    );
    assert_eq!(c.vm("web")["spec"]["restart"]["when"], "always");
    assert_eq!(c.vm("new")["spec"]["memory_mib"], 128);
    assert_eq!(c.vm("new")["nics"][1]["aliases"], json!(["db"]));
    for (filter, names) in [
        ("network=net", "new\nweb"),
        ("name=^/w.b$", "web"),
        ("publish=8080", "web"),
        ("exited=137", "new"),
        ("before=new", "web"),
        ("label=a", ""),
    ] {
        assert_eq!(c.good(format!("./d ps -a -f '{filter}' --format '{{{{.Names}}}}'")), names, "{filter}");
    }
    c.fails("./d volume rm rows", "in use");
    c.good("./d rm -f $(./d ps -aq); ./d network rm $(./d network ls -qf label=tier); ./d volume rm rows");
}

fn exit_codes_reach_the_client_and_prunes_spare_what_docker_has_not_made(c: &Cluster) {
    let Some(_gateway) = serve(c) else { return };
    let run = "./d run -m 64M --name brief";
    assert_eq!(
        c.good(format!("{run} --rm -v /tmp img exit 3 || echo $?; {run} --rm img missing || echo $?")),
        "3\n127"
    );
    assert_eq!(c.good(format!("{run} -d -v /cache img exit 4 >/dev/null; ./d wait brief")), "4");
    c.good("./d rm -v brief");
    assert_eq!(c.good("blixard ps -aq; blixard volume ls -q; blixard volume ls --kept -q"), "");

    c.good("blixard create --name pet img serve; blixard volume create own; blixard network create lan");
    c.good("./d create --name a -l keep -v /x img serve; ./d create --name b -v /y -v named:/z img serve");
    c.good("./d run -d -m 64M --name up img serve; ./d network create unused");
    c.fails("./d container prune -f --filter name=a", "invalid filter");
    c.good("./d system prune -f --volumes --filter 'label!=keep'");
    assert_eq!(c.good("./d ps -a --format '{{.Names}}'"), "up\na\npet");
    assert_eq!(c.good("./d network ls --format '{{.Name}}'"), "bridge\nlan\nnone");
    let anonymous = c.good("./d inspect -f '{{(index .Mounts 0).Name}}' a");
    assert_eq!(c.good("./d volume ls -q"), format!("{anonymous}\nnamed\nown"));
    c.good("./d rm a; ./d volume prune -af; ./d info; ./d version; ./d system df");
    assert_eq!(c.good("./d volume ls -q"), "own");
    c.good("blixard run --rm -m 64M -v own:/v img exit 0; blixard volume snapshot own early");
    c.fails("./d volume inspect own@early", "no such volume");
    c.fails("./d volume rm own@early", "no such volume");
    c.good("./d volume rm -f own@early; blixard volume inspect own@early");
}

fn docker_changes_only_the_images_of_its_project(c: &Cluster) {
    let Some(_gateway) = serve(c) else { return };
    c.image("other", "other");
    let names = || c.good("./d images --format '{{.Repository}}:{{.Tag}}' | sort | xargs");
    c.fails("./d rmi -f img", "all projects use this image");
    c.fails("./d rmi -f $(./d images -q img)", "all projects use this image");
    c.good("./d tag img a:1; ./d tag a:1 b; ./d tag img other; ./d save -o b.tar b");
    assert_eq!(c.good("./d images -q | uniq | wc -l"), "1");
    c.fails("./d rmi $(./d images -q b)", "must be forced");
    assert_eq!(c.good("./d rmi b; ./d load -i b.tar"), "Untagged: b:latest\nLoaded image: b:latest");

    // The same files with other settings are another image.
    c.good(
        "tar -c version >root.tar; ./d import -c 'CMD one' root.tar >one; ./d import -c 'CMD two' root.tar",
    );
    c.good("./d create --name vm $(cat one)");
    assert_eq!(c.good("./d inspect -f '{{.Image}} {{index .Args 1}}' vm"), c.good("echo $(cat one) one"));
    c.good("./d rm vm; ./d image prune -f");
    assert_eq!(names(), "a:1 b:latest img:latest other:latest");
    c.good("./d image prune -af");
    assert_eq!(c.good("blixard image ls -q | xargs"), "img other");

    push(c, "pulled");
    start_registry();
    c.good("./d pull localhost:5000/open; ./d tag localhost:5000/open mine");
    c.good("./d rmi -f localhost:5000/open@sha256:$(sha256sum registry/latest | cut -c-64)");
    // The other name stays, and still knows the repository from which it came.
    assert_eq!(names(), "img:latest localhost:5000/open:<none> mine:latest other:latest");
}
