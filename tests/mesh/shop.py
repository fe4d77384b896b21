"""A proxy, three replicas and a database on three hosts, as a client sees them. Runs on the first host."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import client
from client import get, load
from hosts import HOSTS, api, lease, sh, soon, step

LEASE = lease()
REPLICAS = {"app-1", "app-2", "app-3"}


def apply(version: str) -> None:
    text = Path(__file__).with_name("shop.yaml").read_text()
    Path("/root/shop.yaml").write_text(text.replace("VERSION", version).replace("DRAIN", f"{LEASE / 2:.0f}"))
    sh("blixard apply -f /root/shop.yaml")
    soon(all_replicas_serve)


def backends() -> list[dict[str, str]]:
    return list(api("projects/default/services/shop-app")["backends"])


def all_replicas_serve() -> None:
    found = backends()
    assert {it["vm"] for it in found if it["state"] == "serving"} == REPLICAS, found


def each_host_serves() -> None:
    found = backends()
    assert {it["node"] for it in found if it["state"] == "serving"} == set(HOSTS), found


def spread(create: Callable[[], None], tries: int = 5) -> None:
    """Checks that each host gets a replica. On a busy machine, a node may be suspected and get none."""
    before = sh("blixard events").count("suspected")
    soon(all_nodes_are_up)
    create()
    one_per_node = {it["node"]: it["vm"] for it in backends()}
    if surplus := REPLICAS - set(one_per_node.values()):
        assert tries > 1 and sh("blixard events").count("suspected") > before, backends()
        spread(partial(replace, surplus), tries - 1)


def replace(replicas: set[str]) -> None:
    step(f"a node was suspected, so these are placed again: {replicas}")
    sh(f"blixard rm -f {' '.join(replicas)}")
    soon(all_replicas_serve)


def all_nodes_are_up() -> None:
    for host in HOSTS:
        api("cluster?linearizable=true", host)
        node = api(f"nodes/{host}")
        assert node["status"] == "up" and node["leased"], node


def order(host: str, *versions: str) -> None:
    answer = get(host, 8080, "/cgi-bin/order")
    assert answer in versions, f"through {host}: {answer!r}"


def each_node_leads_to_all_vms() -> None:
    spread(partial(apply, "first"))
    sh("blixard wait --for healthy proxy db")
    for host in HOSTS:
        order(host, "first")
        names = (get(host, 8081, "/name") for _ in range(200))
        # Each `in` sends further requests until that replica answers.
        assert all(replica in names for replica in REPLICAS), host
        for _ in range(3):
            assert client.ADDRESS in get(host, 8081, "/cgi-bin/env"), host
    address = sh("blixard exec db ip -6 -o address show scope global").split()[3].partition("/")[0]
    assert sh(f"blixard exec proxy wget -qO- 'http://[{address}]/row'") == "confidential\n"


def only_a_trusted_uplink_shows_data() -> None:
    for link in "eth1", "bxm":
        sh(f"""tcpdump --immediate-mode -Z root -Ui {link} -w /run/{link}.pcap &>/run/{link}.log &
            echo $! >/run/{link}.pid""", "rig1")
        soon(partial(sh, f"grep listening /run/{link}.log || ! cat /run/{link}.log", "rig1"))
    sh("blixard exec proxy wget -qO- db/row")
    soon(partial(sh, "grep confidential /run/bxm.pcap", "rig1"))
    sh("sleep 1; kill $(cat /run/{eth1,bxm}.pid)", "rig1")
    mesh = api("cluster/mesh")["settings"]
    port = mesh["wireguard_port" if mesh["encrypted"] else "vxlan_port"]
    assert sh(f"tcpdump -Z root -nr /run/eth1.pcap udp port {port}", "rig1")
    is_readable = int(sh("grep -c confidential /run/eth1.pcap || :", "rig1")) > 0
    assert is_readable != mesh["encrypted"], mesh


def a_rolling_update_loses_no_request() -> None:
    with load([partial(order, host, "first", "second") for host in HOSTS], LEASE / 4):
        apply("second")
        soon(each_host_serves)
    for host in HOSTS:
        order(host, "second")


def restart(service: str, host: str) -> None:
    pid = f"systemctl show --value -p MainPID blixard-{service}"
    old = sh(pid, host).strip()
    assert old != "0", f"{service} does not run on {host}"
    sh(f"kill -9 {old}", host)
    soon(partial(sh, f"{pid} | grep -vx -e 0 -e {old}; systemctl is-active blixard-{service}", host))
    soon(all_nodes_are_up)


def connections_survive_each_process() -> None:
    connections = [client.connect(host, 7007) for host in HOSTS]
    for connection in connections:
        client.echo(connection)
    old = [partial(client.echo, connection) for connection in connections]
    new = [partial(get, host, 8081, "/name") for host in HOSTS]
    with load([*old, *new], LEASE / 10):
        for service in "node", "agent", "netd", "names":
            step(f"kill {service}")
            for host in HOSTS:
                restart(service, host)
            # The node sends the whole routing to a restarted netd within this time.
            time.sleep(LEASE / 2)
    for host in HOSTS:
        order(host, "second")


def the_service_survives_a_host() -> None:
    def is_lost(host: str) -> bool:
        try:
            get(host, 8081, "/name", timeout=LEASE / 3)
        except OSError:
            return True
        return False

    soon(each_host_serves)
    # To the others, a host that passes only the test's ssh has lost its power.
    sh("""nft 'table inet cut {
        chain only_ssh { tcp dport 22 accept; tcp sport 22 accept; drop; }
        chain in { type filter hook prerouting priority -400; iifname eth1 jump only_ssh; }
        chain out { type filter hook postrouting priority -400; oifname eth1 jump only_ssh; }
    }'""", "rig2")
    killed = time.monotonic()
    with ThreadPoolExecutor(64) as threads:
        attempts = []
        while (since := time.monotonic() - killed) < 1.5 * LEASE:
            attempts += [(since, threads.submit(is_lost, host)) for host in ("rig0", "rig1")]
            time.sleep(LEASE / 20)
    last = max((since for since, attempt in attempts if attempt.result()), default=0)
    step(f"the last lost connection began {last:.1f} s after the host's end; a lease has {LEASE:.0f} s")
    assert last < LEASE
    assert is_lost("rig2")
    for host in "rig0", "rig1":
        order(host, "second")


client.create()
for part in (
    each_node_leads_to_all_vms,
    only_a_trusted_uplink_shows_data,
    a_rolling_update_loses_no_request,
    connections_survive_each_process,
    the_service_survives_a_host,
):
    step(part.__name__.replace("_", " "))
    part()
