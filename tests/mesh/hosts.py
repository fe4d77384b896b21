"""Commands on the three hosts of a lab or a rig."""

import json
import subprocess
import time
from collections.abc import Callable
from typing import Any

HOSTS = {"rig0": "10.77.0.1", "rig1": "10.77.0.2", "rig2": "10.77.0.3"}
BEGIN = time.monotonic()


def step(text: str) -> None:
    print(f"{time.monotonic() - BEGIN:5.0f} s  {text}", flush=True)


def sh(script: str, host: str = "rig0") -> str:
    """Runs a script that must succeed, and returns its output."""
    shell = ["bash", "-c"] if host == "rig0" else ["ssh", host]
    done = subprocess.run(
        [*shell, f"set -eo pipefail; {script}"], input="", capture_output=True, text=True, timeout=1800
    )
    assert done.returncode == 0, f"{host}: {script}: exit code {done.returncode}\n{done.stdout}{done.stderr}"
    return done.stdout


def api(path: str, host: str = "rig0") -> Any:
    return json.loads(sh(f"curl -fsS --unix-socket /run/blixard/node.sock 'http://node/v1/{path}'", host))


def lease() -> float:
    """The length of a lease in seconds. Slow hosts have longer ones, so time limits follow from it."""
    return float(api("cluster")["lease_ms"]) / 1000


def soon(check: Callable[[], object]) -> None:
    """Repeats a check until it raises no error."""
    end = time.monotonic() + 240
    while True:
        try:
            check()
            return
        except (AssertionError, OSError):
            if time.monotonic() > end:
                raise
            time.sleep(0.5)
