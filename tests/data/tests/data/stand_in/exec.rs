//! Streams to the guest's exec port.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;

use blixard_vmm_api::guest::frame::{Frame, HEADER, decode_header};
use blixard_vmm_api::guest::{EXEC_PORT, WorkloadExit};

use super::{Vm, words};

const SUCCESS: Frame = Frame::Exit(WorkloadExit::Code(0));

pub fn serve(vm: &Vm, mut stream: &UnixStream) -> io::Result<()> {
    stream.read_exact(&mut format!("CONNECT {EXEC_PORT}\n").into_bytes())?;
    stream.write_all(format!("OK {EXEC_PORT}\n").as_bytes())?;
    loop {
        match receive(stream)? {
            Frame::Start(request) if !request.stdin => return execute(vm, stream, &words(&request.command)),
            Frame::Flush => return execute(vm, stream, &["sync"]),
            Frame::Secret(secret) if secret.is_last => return send(stream, &SUCCESS),
            Frame::Stdin(bytes) if bytes.is_empty() => return send(stream, &SUCCESS),
            Frame::Begin(_) | Frame::ResolvConf(_) => return send(stream, &SUCCESS),
            _ => {}
        }
    }
}

fn execute(vm: &Vm, stream: &UnixStream, command: &[&str]) -> io::Result<()> {
    let print =
        |word: Option<String>| send(stream, &Frame::Stdout((word.unwrap_or("-".into()) + "\n").into()));
    for step in command.split(|word| *word == "+") {
        match step {
            ["put", path, word] => {
                if let Err(reason) = vm.put(path, word) {
                    return send(stream, &Frame::Refused(reason.into()));
                }
            }
            ["fill", path, offset, length, seed] => {
                if let Err(reason) = vm.fill([path, offset, length], seed) {
                    return send(stream, &Frame::Refused(reason.into()));
                }
            }
            ["digest", path, offset, length] => match vm.digest([path, offset, length]) {
                Ok(digest) => print(Some(digest))?,
                Err(reason) => return send(stream, &Frame::Refused(reason.into())),
            },
            ["get", paths @ ..] => paths.iter().try_for_each(|path| print(vm.get(path)))?,
            ["env", name] => print(vm.guest().workload.as_ref().and_then(|it| it.env.get(*name).cloned()))?,
            ["say", lines @ ..] => vm.say(&(lines.join("\n") + "\n")),
            ["count", path] => return send(stream, &SUCCESS).map(|()| vm.count(path)),
            ["sync"] => vm.flush(),
            ["lose"] => vm.lose_writes(),
            ["exit", code] => {
                send(stream, &SUCCESS)?;
                vm.shut_down(WorkloadExit::Code(code.parse().unwrap()));
            }
            _ => return send(stream, &Frame::Exit(WorkloadExit::NotStarted(127))),
        }
    }
    send(stream, &SUCCESS)
}

fn receive(mut stream: &UnixStream) -> io::Result<Frame> {
    let mut header = [0; HEADER];
    stream.read_exact(&mut header)?;
    let (kind, length) = decode_header(header).unwrap();
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload)?;
    Ok(Frame::decode(kind, payload, |text| serde_json::from_slice(text).ok()).unwrap())
}

fn send(mut stream: &UnixStream, frame: &Frame) -> io::Result<()> {
    stream.write_all(&frame.encode(|_| None).unwrap())
}
