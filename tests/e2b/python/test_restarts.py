"""Gateway and node restart while a command runs."""

import subprocess
import time
from collections.abc import Iterator

import pytest
from e2b import Sandbox

COUNT = """
i=0; until test -e /tmp/enough; do echo $((i += 1)); sleep 0.02; done; echo counted
until test -e /tmp/away; do sleep 0.1; done; echo missed; touch /tmp/written; cat
"""


def host(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True)


def read_until(outputs: Iterator[tuple[str | None, str | None, bytes | None]], text: str) -> str:
    seen = ""
    while text not in seen:
        seen += next(outputs)[0] or ""
    return seen


def test_a_client_misses_no_output_when_node_and_gateway_restart(sandbox: Sandbox) -> None:
    inside = f"blixard exec {sandbox.sandbox_id.upper()}"
    handle = sandbox.commands.run(COUNT, background=True, stdin=True, timeout=300)
    outputs = iter(handle)
    seen = read_until(outputs, "3\n")

    # The gateway attaches again, and the client notices nothing.
    host("systemctl restart blixard-agent blixard-node")
    host(f"for _ in $(seq 300); do {inside} touch /tmp/enough && exit; sleep 0.2; done; exit 1")
    *numbers, _ = (seen + read_until(outputs, "counted\n")).split()
    assert numbers == [str(number) for number in range(1, len(numbers) + 1)]
    assert len(numbers) > len(seen.split())

    # The gateway confirms output after it has passed it on.
    time.sleep(0.5)
    host("systemctl stop blixard-sandbox")
    try:
        with pytest.raises(Exception, match="could not be reached"):
            next(outputs)
        host(f"{inside} sh -c 'touch /tmp/away; until test -e /tmp/written; do sleep 0.1; done'")
    finally:
        host("systemctl start blixard-sandbox")
        host('curl -so /dev/null --retry 100 --retry-delay 1 --retry-connrefused "$E2B_API_URL"')
    again = sandbox.commands.connect(handle.pid)
    again.send_stdin("back\n")
    again.close_stdin()
    assert again.wait().stdout == "missed\nback\n"
