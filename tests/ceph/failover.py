"""The host of PostgreSQL is killed or cut off again and again. No committed transaction may be lost.

It runs on rig0, which keeps the client. The database moves between the other two hosts, at first live and
then because of the faults. hosts.sh starts it.
"""

import json
import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any, TypeVar

from database import Connection, Writers
from hosts import HOSTS, sh, step

IS_RIG = sys.argv[1] == "rig"
PAIR = ("rig1", "rig2")
# `cut` separates a host from the other nodes, `isolate` from Ceph too. `runaway` is a cut while agent and
# guard are stopped: the old VM keeps running, and only Ceph's blocklist stops its commits.
FAULTS = (os.environ.get("FAULTS") or "kill cut kill isolate kill runaway").split()
PAUSE = 0.5 if IS_RIG else 0.05
# A development build of the node waits at the step of a move that this file names.
HOLD = "/var/lib/blixard/node/hold-move"
T = TypeVar("T")


def get(path: str) -> Any:
    return until(f"the node answers {path}", lambda: [ask(path)])[0]


def ask(path: str) -> Any:
    """Asks rig0's node. Starting a program for that would slow down an emulated host."""
    with socket.socket(socket.AF_UNIX) as node:
        node.settimeout(60)
        node.connect("/run/blixard/node.sock")
        node.sendall(f"GET /v1/{path} HTTP/1.0\r\nHost: node\r\n\r\n".encode())
        head, _, body = node.makefile("rb").read().decode().partition("\r\n\r\n")
    assert " 200 " in head[:14], f"{path}: {head[:14]} {body}"
    return json.loads(body)


def vm(name: str = "db") -> Any:
    return get(f"projects/default/vms/{name}")


def runs(name: str) -> bool:
    return bool(vm(name)["phase"] == "running")


def until(what: str, look: Callable[[], T], pause: float = PAUSE) -> T:
    """Repeats `look` until its result is true."""
    end = time.monotonic() + (1500 if IS_RIG else 300)
    while True:
        try:
            if found := look():
                return found
            last: object = found
        except (AssertionError, KeyError, OSError) as error:
            last = error
        assert time.monotonic() < end, f"waited in vain until {what}: {last}"
        time.sleep(pause)


def anew(host: str, script: str) -> "subprocess.Popen[str]":
    """Starts a script over a new connection. The shared one hangs after a host was switched off."""
    command = ["timeout", "120", "ssh", "-n", "-oControlPath=none", "-oConnectTimeout=20", host, script]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)


def boot_id(host: str) -> str:
    return anew(host, "cat /proc/sys/kernel/random/boot_id").communicate()[0]


def switch_on(host: str, last_boot: str) -> None:
    if IS_RIG:
        # The rig waits until the host is off.
        sh(f"echo rig-switch-on {host} >/dev/ttyS0; ssh -O exit {host} || :")
        until(f"{host} has booted", lambda: boot_id(host) not in ("", last_boot), 10)
        return
    # A host of the lab cannot reboot. It gets a new boot id, and loses what it had in memory.
    sh(""". /opt/source/nix/systemd/steps.sh
        systemctl stop $(enabled_units) blixard-netd krbd; $libexec/blixard-netd --clear
        find /sys/fs/cgroup/blixard -depth -type d -delete; rm -rf /run/blixard /run/blixard-node
        umount -l /sys/bus; id=$(mktemp); cat /proc/sys/kernel/random/uuid >$id; chmod 444 $id
        mount --bind $id /proc/sys/kernel/random/boot_id
        nft delete table inet nodes; nft delete table inet ceph
        prepare_host; systemctl start $(enabled_units)""", host)


def blockade(table: str, addresses: str, spared_ports: str) -> str:
    """A command that drops the traffic with these addresses."""
    return f"""echo 'table inet {table} {{
        chain others {{ tcp dport {{ {spared_ports} }} accept; tcp sport {{ {spared_ports} }} accept; drop; }}
        chain in {{ type filter hook prerouting priority -300; ip saddr {{ {addresses} }} jump others; }}
        chain out {{ type filter hook postrouting priority -300; ip daddr {{ {addresses} }} jump others; }}
    }}' | nft -f -"""


def cause(fault: str, host: str) -> float:
    """Returns the time of the fault."""
    # The client still reaches a host that is cut off, so it would see commits of the old VM.
    others = ", ".join(address for name, address in HOSTS.items() if name != host)
    nodes = blockade("nodes", others, "22, 5432")
    with open("/etc/ceph/ceph.conf") as settings:
        ceph = blockade("ceph", re.findall(r"v2:([\d.]+)", settings.read())[0], "22")
    kill_all = "echo 1 >/sys/fs/cgroup/blixard/cgroup.kill; systemctl kill -s KILL krbd 'blixard-*.service'"
    script = {
        "kill": "echo now; sleep 0.1; echo o >/proc/sysrq-trigger" if IS_RIG else
                f"{ceph}; {nodes}; echo now; {kill_all}",
        "cut": f"{nodes}; echo now",
        "isolate": f"{ceph}; {nodes}; echo now",
        "runaway": f"systemctl kill -s STOP --kill-whom=main blixard-agent blixard-guard; {nodes}; echo now",
    }[fault]
    shell = anew(host, f"set -e; {script}")
    assert shell.stdout and shell.stdout.readline() == "now\n", f"cannot {fault} {host}"
    return time.monotonic()


def devices(host: str) -> dict[str, str]:
    """The mapped images of a host, each with the address of its client."""
    folder = "/dev" if IS_RIG else "/sys/bus/rbd"
    lines = sh("cd /sys/bus/rbd/devices; grep -H . */client_addr", host).splitlines()
    return {f"{folder}/rbd{line.split('/')[0]}": line.split(":", 1)[1] for line in lines}


def write(host: str, device: str) -> str:
    """Writes the first sector, which ext4 leaves unused. Returns the error."""
    command = f"dd if=/dev/zero of={device} bs=512 count=1 oflag=direct conv=nocreat,notrunc status=none"
    return sh(f"timeout 300 {command} 2>&1 || echo failed", host)


def check_fenced(host: str, mapped: dict[str, str], can_write: bool) -> None:
    blocklist = sh("ceph --id blixard osd blocklist ls").split()
    for device, address in mapped.items():
        assert address in blocklist, f"{device} of {host}: {address} is not in the blocklist {blocklist}"
    if can_write:
        assert devices(host) == mapped, f"{host} has unmapped its images, so no write can be tried"
        for device in mapped:
            error = write(host, device)
            assert "Input/output error" in error, f"a write of {host} to {device} was not refused: {error}"


def check_transactions(writers: Writers) -> int:
    committed = writers.all()
    rows = until("the database answers", lambda: query("SELECT n FROM numbers"))
    lost = sorted(committed - set(map(int, rows)))
    assert not lost, f"{len(lost)} committed transactions are lost: {lost[:20]}"
    return len(committed)


def query(text: str) -> list[str]:
    return Connection(HOSTS[vm()["node"]], 300).query(text)


def commits_go_on(writers: Writers) -> None:
    begin = time.monotonic()
    until("ten more transactions are committed", lambda: len(writers.times(vm()["node"], begin)) >= 10)


def settle() -> None:
    def is_whole() -> bool:
        nodes = [get(f"nodes/{host}") for host in HOSTS]
        are_up = all(node["status"] == "up" and node["leased"] for node in nodes)
        states = [node["state"] for node in get("storages/ceph")["nodes"]]
        return are_up and states == ["ready"] * 3 and len(get("cluster")["voters"]) == 3

    until("all nodes are up and can use Ceph", is_whole, 4 * PAUSE)


def follow_move(new: str, begin: float, writers: Writers) -> list[float]:
    """The seconds until the VM is placed, its VMM runs, its guest is ready, and the first commit."""
    times = []
    for phases in (None, ("starting", "running"), ("running",)):
        def is_there() -> bool:
            now = vm()
            assert now["node"] == new and (not phases or now["phase"] in phases), now
            return True

        until(f"the VM is on {new}, in a phase of {phases}", is_there)
        times.append(time.monotonic() - begin)
    writers.reconnect(new)
    return [*times, until("the database commits", lambda: writers.times(new, begin + times[0]))[0] - begin]


def play(number: int, fault: str, writers: Writers) -> str:
    old = vm()["node"]
    new, last_boot = PAIR[old == PAIR[0]], boot_id(old)
    mapped = devices(old)
    assert len(mapped) == 2, f"{old} should have mapped the VM's disk and its volume: {mapped}"
    for device in mapped:
        assert write(old, device) == "", f"{old} cannot write {device} before the fault"
    commits_go_on(writers)
    cluster = get("cluster")
    step(f"round {number}: {fault} {old}")
    begin = cause(fault, old)
    times = follow_move(new, begin, writers)
    if fault == "isolate":
        sh("nft delete table inet ceph", old)
    # A runaway VM has tried the writes itself. It ends after the errors, and its host unmaps the images.
    check_fenced(old, mapped, fault in ("cut", "isolate"))
    if fault == "runaway":
        lease_end = begin + cluster["lease_ms"] / 1000
        assert writers.times(old, lease_end), "the old VM did not outlive its lease, so this shows nothing"
        sh("systemctl kill -s CONT --kill-whom=main blixard-agent blixard-guard", old)
    check_transactions(writers)

    if fault == "kill":
        switch_on(old, last_boot)
    else:
        sh("nft delete table inet nodes", old)
    settle()
    until(f"{old} has unmapped its images", lambda: sh("ls /sys/bus/rbd/devices", old) == "", 4 * PAUSE)
    commits_go_on(writers)
    assert vm()["node"] == new, f"the VM has left {new} without a fault"
    figures = "".join(f"{seconds:9.1f}" for seconds in [cluster["lease_ms"] / 1000, *times])
    led = "yes" if cluster["leader"] == old else "no"
    row = f"{number:5}  {fault:8} {old}  {led:6}{figures}{check_transactions(writers):11}"
    print(HEADING, row, sep="\n", flush=True)
    return row


HEADING = "round  fault    host  leader    lease   placed      VMM    ready   commit  committed"


def start_database() -> Writers:
    # Nodes that are busy with copies may not answer in time.
    until("the storage is added", lambda: sh("blixard storage add ceph --pool blixard"), 5)
    settle()
    sh("""blixard run -d --wait none --name db --storage ceph --memory 192M --cpus 1 --disk 256M \
        -v data:/data:size=256M --stop-timeout 80 \
        -p 5432:5432 --constraint 'node!=rig0' --stop-signal SIGINT database /start""")
    until("the database answers", lambda: query("CREATE TABLE IF NOT EXISTS numbers (n int); SELECT 1"))
    step(f"the database runs on {vm()['node']}")
    return Writers({host: HOSTS[host] for host in PAIR}, PAUSE / 2)


def recorded(kind: str) -> set[str]:
    """The keys of this kind, `claim` or `client`, in the metadata of all images."""
    rbd = "rbd --id blixard --pool blixard"
    lists = sh(f"images=$({rbd} ls); for image in $images; do {rbd} image-meta list $image; done")
    return set(re.findall(rf"\S+/{kind}/\S+", lists))


def begin_move(target: str) -> str:
    """Returns the path of the move."""
    move = json.loads(sh(f"blixard -o json migrate -d db --to {target}"))
    return f"projects/default/moves/{move['id']}?linearizable=true"


def end_of(move: str) -> Any:
    until("the move has ended", lambda: get(move)["phase"] in ("done", "failed"))
    return get(move)


def check_only_holder(host: str, writers: Writers) -> None:
    """After a move has ended, only this host has the images, and nobody is blocklisted."""
    other, addresses = PAIR[host == PAIR[0]], sorted(devices(host).values())
    assert vm()["node"] == host and len(addresses) == 2, f"{host} lacks the VM or an image: {addresses}"
    until(f"{other} has unmapped its images", lambda: sh("ls /sys/bus/rbd/devices", other) == "", 4 * PAUSE)
    # A host blocklists only recorded clients, so nothing can be added to the blocklist after this.
    until(f"the images record only the clients of {host}",
          lambda: sorted(key.split("/", 3)[3] for key in recorded("client")) == addresses, 4 * PAUSE)
    blocklist = sh("ceph --id blixard osd blocklist ls")
    assert not blocklist.strip(), f"a move has blocklisted clients: {blocklist}"
    commits_go_on(writers)
    check_transactions(writers)


def move_live(target: str, writers: Writers) -> None:
    claims = recorded("claim")
    assert len(claims) == 2, f"the VM's disk and its volume should have one claim each: {claims}"
    commits_go_on(writers)
    move = begin_move(target)
    ended = end_of(move)
    assert (ended["phase"], ended["method"]) == ("done", "live"), ended
    # The source reports its last progress before the pause.
    pause_ms = until("the pause is measured", lambda: int(get(move)["pause_us"])) / 1000
    copied = get(move)["progress"]
    assert copied["disk_bytes"] < 1 << 20 < copied["memory_bytes"], f"only logs and memory may move: {copied}"
    until(f"{target} has replaced the claims", lambda: not claims & recorded("claim"), 4 * PAUSE)
    check_only_holder(target, writers)
    step(f"the database has moved live to {target}: {copied['disk_bytes']} bytes of logs, "
         f"a pause of {pause_ms:.0f} ms")


def cancel_move(target: str, writers: Writers) -> None:
    """Cancels a move at its last step: the guest is paused, and the target has the images and the memory."""
    source, claims = vm()["node"], recorded("claim")
    sh(f"echo loaded >{HOLD}", source)
    move = begin_move(target)

    def waits() -> bool:
        return sh(f"ls {HOLD}.reached 2>/dev/null || :", source) != ""

    until("the move waits or has ended", lambda: waits() or get(move)["phase"] != "copying", 4 * PAUSE)
    if not waits():
        assert end_of(move)["phase"] == "done", get(move)
        sh(f"rm {HOLD}", source)
        check_only_holder(target, writers)
        step("SKIPPED: no move was cancelled, because a release build does not wait at a step")
        return
    assert len(devices(target)) == 2, f"{target} should have mapped the VM's disk and its volume"
    sh("blixard migrate --cancel db")
    ended = end_of(move)
    assert ended.get("failure") == "cancelled", ended
    sh(f"rm {HOLD} {HOLD}.reached", source)
    check_only_holder(source, writers)
    assert recorded("claim") == claims, "the cancelled move has changed the claims"
    step(f"the database writes on {source} after a cancelled move")


def move_there_and_back(writers: Writers) -> None:
    """The first fault then hits a host that has got its images by a move."""
    def boot() -> tuple[int, list[str]]:
        read = "SELECT pg_read_file('/proc/sys/kernel/random/boot_id')"
        return vm()["start"], until("the database answers", lambda: query(read))

    home, before = vm()["node"], boot()
    away = PAIR[home == PAIR[0]]
    for action, target in ((move_live, away), (cancel_move, home), (move_live, home)):
        if vm()["node"] != target:
            action(target, writers)
        assert boot() == before, f"the guest has booted again since {before}"
    # This connection would keep passing through the host that the VM has left.
    writers.reconnect(away)


def restart_service(writers: Writers) -> None:
    before = vm()
    host, mapped = before["node"], devices(before["node"])
    if IS_RIG:
        for device in mapped:
            # udev postpones events while the VMM has the device locked, so this only runs its rules.
            found = sh(f"udevadm test /sys/class/block/{device.split('/')[-1]} 2>/dev/null", host)
            assert "DEVNAME=" in found, f"udev does not know {device}: {found}"
            assert "ID_FS_TYPE=" not in found, f"the host has probed a guest's disk: {found}"
    sh("systemctl restart blixard-rbd.socket; systemctl kill -s KILL blixard-rbd; sleep 5", host)
    commits_go_on(writers)
    assert (vm()["start"], devices(host)) == (before["start"], mapped), "blixard-rbd has disturbed the VM"
    step("the VM outlives a restart and a crash of blixard-rbd")


def lose_quorum(writers: Writers) -> None:
    def names_cause() -> str:
        reason = str(vm("waits").get("reason"))
        assert "quorum" in reason, reason
        return reason

    print("ceph: pause mon", flush=True)
    until("Ceph is silent", lambda: sh("timeout 60 rbd --id blixard --client-mount-timeout 5 ls blixard \
        2>&1 | grep 'timed out' || :"))
    run = "blixard run -d --wait none --memory 128M --constraint 'node!=rig0' --stop-signal SIGKILL"
    sh(f"{run} --name waits --storage ceph --disk 256M database sleep 100000")
    sh(f"{run} --name local database sleep 100000")
    until("a VM on a local disk runs", lambda: runs("local"))
    step(f"without a quorum, a VM on Ceph says: {until('the VM names the cause', names_cause)}")
    until("`storage ls` names the cause", lambda: "quorum" in sh("blixard storage ls 2>&1"), 5)
    print("ceph: resume mon", flush=True)
    until("the VM on Ceph runs", lambda: runs("waits"))
    sh("blixard rm -f waits local")
    commits_go_on(writers)
    check_transactions(writers)


def shut_down(writers: Writers) -> None:
    """rig0 cannot be switched on again, so it only stops its node."""
    before, boots = vm(), {host: boot_id(host) for host in PAIR}
    begin = time.monotonic()
    for host in PAIR:
        anew(host, "systemctl poweroff")
    sh("systemctl stop blixard-node")
    for host in PAIR:
        until(f"{host} is silent", lambda: sh(f"ping -q -c 3 -W 5 {host} >/dev/null || echo silent"))
    step(f"all hosts are down after at most {time.monotonic() - begin:.0f} s")
    for host in PAIR:
        switch_on(host, boots[host])
        left = sh("cat /root/mapped-at-shutdown", host)
        assert left == "", f"{host} had mapped images when Ceph's units stopped: {left}"
        log = sh("journalctl -q -b -1 _PID=1 -n 300 -o cat", host)
        assert "Stopped blixard-rbd.service" in log, f"{host} has not logged its shutdown: {log}"
        assert not re.search("blixard.*timed out", log), f"the shutdown of {host} has hung: {log}"
    sh("systemctl start blixard-node")
    commits_go_on(writers)
    assert vm()["start"] > before["start"], "the VM has not started again"
    check_transactions(writers)


def main() -> None:
    writers = start_database()
    move_there_and_back(writers)
    restart_service(writers)
    rows = [play(done + 1, FAULTS[done % len(FAULTS)], writers) for done in range(int(os.environ["ROUNDS"]))]
    print("\nSeconds from the fault:", HEADING, *rows, sep="\n", flush=True)
    if IS_RIG:
        shut_down(writers)
        settle()
    lose_quorum(writers)
    step(f"ceph: all {check_transactions(writers)} committed transactions are there after {len(rows)} faults")


main()
