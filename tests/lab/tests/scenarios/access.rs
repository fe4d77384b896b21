//! Single files and ports of a guest: `file` and `port-forward`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::process::{Child, Stdio};

use blixard_lab::{Host, eventually};

use crate::scenario::{Scenario, one_host};

pub const ALL: &[Scenario] = &[one_host!(files_and_ports_of_a_guest_need_no_network)];

/// The first server listens only on the loopback address of IPv6. The second answers after the end of its
/// input.
const SERVERS: &str = "echo page >/small/index.html; httpd -p '[::1]:80' -h /small; \
    exec nc -ll -p 7 -e wc -c";

fn files_and_ports_of_a_guest_need_no_network(host: Host) {
    let options = ["--network", "none", "--tmpfs", "/small:size=1m,mode=1777", "-w", "/tmp"];
    host.run("box", &options, "busybox", &["sh", "-c", SERVERS]);
    files(host);
    ports(host);
}

fn files(host: Host) {
    let file = |words: &str| host.blixard(&["file"].into_iter().chain(words.split(' ')).collect::<Vec<_>>());
    let mut watch = host.command(&["file", "watch", "-r", "box:."]);
    let mut watch = watch.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    assert_ne!(watch.stderr.as_mut().unwrap().read(&mut [0; 100]).unwrap(), 0);

    let text = "0123456789".repeat(200_000);
    host.blixard_with_input(&["file", "write", "box:new/text"], text.as_bytes()).good();
    assert!(lines(&mut watch).any(|line| line == "written new/text"));
    file("mkdir box:~/folder").good();
    file("mv box:/tmp/new ~/folder").good();
    assert!(file("cat box:~/folder/new/text").good() == text);
    let listed = file("ls --depth 2 -o json box:~/folder").json();
    assert_eq!((listed[1]["bytes"].as_u64(), listed[1]["user"].as_str()), (Some(2_000_000), Some("root")));

    host.blixard_with_input(&["file", "write", "box:/small/big"], text.as_bytes()).refused(1, &["No space"]);
    file("stat box:/small/big").refused(3, &["/small/big", "No such file"]);
    file("rm -u 1234 box:/bin/sh").refused(7, &["Permission denied"]);
    file("rm box:~/folder").refused(1, &["--recursive"]);
    file("rm -r box:~/folder").good();
    end(watch);
}

fn ports(host: Host) {
    let mut forward = host.command(&["port-forward", "--address", "127.0.0.1", "box", "8080:80", ":7", "9"]);
    let mut forward = forward.stdout(Stdio::piped()).spawn().unwrap();
    let local: Vec<String> =
        lines(&mut forward).take(3).map(|l| l.split(' ').nth(2).unwrap().into()).collect();
    let ask = |address: &str, request: &[u8]| {
        let mut server = TcpStream::connect(address)?;
        server.write_all(request)?;
        server.shutdown(Shutdown::Write)?;
        std::io::read_to_string(server)
    };
    // Nothing listens there, which must not end the command.
    assert!(ask(&local[2], b"").is_err());
    assert_eq!(host.until("curl -fsS --noproxy '*' http://127.0.0.1:8080/").trim(), "page");
    let counted = || ask(&local[1], &vec![0; 1 << 20]).unwrap_or_default();
    eventually("the server counts all bytes", counted, |count| count.trim() == "1048576");
    host.blixard(&["port-forward", "box", "8080:80"]).refused(1, &["127.0.0.1:8080", "in use"]);
    end(forward);
}

fn lines(command: &mut Child) -> impl Iterator<Item = String> {
    BufReader::new(command.stdout.as_mut().unwrap()).lines().map(Result::unwrap)
}

fn end(mut command: Child) {
    assert_eq!(command.try_wait().unwrap(), None);
    command.kill().unwrap();
    command.wait().unwrap();
}
