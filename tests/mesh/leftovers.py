"""After 100 VMs came and went, the kernels of all hosts are as before. Runs on the first host."""

import json
from functools import partial

from hosts import HOSTS, sh, soon, step


def kernel_state(host: str) -> set[str]:
    lines = sh("""ip -br link; ip -br address; bridge fdb show dev bxm; ip neighbour show nud permanent
        for family in -4 -6; do ip $family route show table all; ip $family rule; done
        ip -oneline xfrm policy""", host).splitlines()
    for item in json.loads(sh("nft --json --stateless list ruleset", host))["nftables"]:
        (fields,) = item.values()
        fields.pop("handle", None)
        elements = fields.pop("elem", [])
        # Packets add the elements of these sets, and the kernel removes them later.
        if fields.get("name") not in ("flows4", "flows6", "askers", "speakers", "strangers"):
            lines += [f"{fields['name']}: {element}" for element in elements]
        lines.append(str(item))
    return set(lines)


def assert_same(host: str, expected: set[str]) -> None:
    found = kernel_state(host)
    assert found == expected, f"{host}: new: {found - expected}\nmissing: {expected - found}"


# These VMs keep the network on each host.
for host in HOSTS:
    sh(f"blixard run -d --wait ready --name on-{host} --constraint node={host} busybox sleep 9999")
sh("blixard exec on-rig0 ping -c 1 on-rig2")
before = {host: kernel_state(host) for host in HOSTS}

for batch in range(10):
    step(f"VMs {batch}0 to {batch}9")
    sh(f"""blixard network create guests
        blixard network allow default guests --port 80
        blixard service create guests --network guests --selector role=guest -p 8080:80
        for vm in {batch}{{0..9}}; do
            blixard run -d --wait ready --name vm$vm --constraint node=rig$((1$vm % 3)) --network guests \\
                -l role=guest -p 90$vm:80 --outbound 192.0.2.1$vm --outbound example.com busybox httpd -f
        done""")
    for host in HOSTS:
        soon(partial(sh, f"curl --fail-early -sS -m 5 127.0.0.1:90{batch}0 127.0.0.1:8080", host))
        assert kernel_state(host) != before[host]
    sh(f"blixard rm -f vm{batch}{{0..9}}; blixard service rm guests; blixard network rm guests")

for host in HOSTS:
    soon(partial(assert_same, host, before[host]))
