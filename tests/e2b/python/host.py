"""What cases do on the host of the lab."""

import json
import subprocess
import time
from collections.abc import Callable
from typing import Any


def blixard(*words: str) -> str:
    """Runs the command line as root, and returns its output."""
    return subprocess.run(["blixard", *words], check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def inspect(vm: str) -> Any:
    return json.loads(blixard("inspect", vm))[0]


def vms() -> set[str]:
    """The VMs of the default project."""
    return set(blixard("ps", "--all", "--quiet").split())


def until(is_done: Callable[[], object]) -> None:
    deadline = time.monotonic() + 120
    while not is_done():
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.1)
