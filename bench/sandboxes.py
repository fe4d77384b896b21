"""The measurements of sandboxes.sh and sandbox-churn.sh. The environment points the SDK at a gateway."""

import json
import statistics
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from e2b import Sandbox


def blixard(*words: str) -> str:
    return subprocess.run(["blixard", *words], check=True, stdout=subprocess.PIPE, text=True).stdout


def is_warm(vm: str) -> bool:
    steps = json.loads(blixard("inspect", vm))[0]["timing"]["steps"]
    return any(step[0] == "template" for step in steps)


def through_sdk() -> tuple[float, str]:
    begin = time.monotonic()
    sandbox = Sandbox.create("busybox", request_timeout=300)
    assert sandbox.commands.run("echo hello").stdout == "hello\n"
    return time.monotonic() - begin, sandbox.sandbox_id


def through_run() -> tuple[float, str]:
    begin = time.monotonic()
    assert blixard("-q", "run", "--name", "peer", "busybox", "sh", "-c", "echo hello") == "hello\n"
    return time.monotonic() - begin, "peer"


def first_command(runs: int) -> None:
    """Takes turns until there are enough in which both starts were warm."""
    turns: list[list[float]] = []
    for _ in range(runs + 10):
        turn = []
        for start in [through_sdk, through_run]:
            time.sleep(2)
            seconds, vm = start()
            turn += [seconds * 1000] if is_warm(vm) else []
            blixard("rm", "-f", "--wait", vm)
        turns += [turn] if len(turn) == 2 else []
        if len(turns) > runs:
            break
    assert len(turns) > runs, "too many VMs have started cold"
    # The first turn is not counted.
    for name, samples in zip(["SDK", "blixard run"], zip(*turns[1:])):
        print(f"{name}: median {statistics.median(samples):.0f} ms, {min(samples):.0f} to {max(samples):.0f}")
    ours, peer = (statistics.median(turn[at] for turn in turns[1:]) for at in range(2))
    print(f"ratio {ours / peer:.2f}; goal 1.15")


def churn(count: int, gateway: str) -> None:
    """Creates sandboxes in ten rounds, eight at a time, and lets them expire."""
    process = Path("/proc", gateway)
    print("sandboxes  memory of the gateway, KiB  its descriptors")
    with ThreadPoolExecutor(8) as pool:
        for number in range(1, 11):
            list(pool.map(lambda _: Sandbox.create(timeout=1), range(count // 10)))
            deadline = time.monotonic() + 120
            while blixard("ps", "--all", "--quiet"):
                assert time.monotonic() < deadline, "VMs are left"
                time.sleep(0.5)
            memory = process.joinpath("status").read_text().split("RssAnon:")[1].split()[0]
            print(f"{number * (count // 10):9} {memory:>27} {len(list(process.glob('fd/*'))):16}", flush=True)


if __name__ == "__main__":
    if sys.argv[1] == "churn":
        churn(int(sys.argv[2]), sys.argv[3])
    else:
        first_command(int(sys.argv[2]))
