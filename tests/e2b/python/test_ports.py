"""Requests for the servers of a sandbox."""

import os
import socket
import time

import httpx
import pytest
from e2b import Sandbox

GATEWAY = ("127.0.0.1", 7450)
# Answers with the head of the request. After an upgrade it goes on to repeat what it gets.
SERVER = r"""#!/bin/sh
while read -r line && [ ${#line} -gt 1 ]; do head="$head$line"; done
case $head in
*websocket*) printf 'HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n'; exec cat ;;
*/stream*) printf 'HTTP/1.0 200 OK\r\n\r\nfirst\n'; cat; rm /tmp/streaming ;;
*) printf 'HTTP/1.0 200 OK\r\n\r\n%s' "$head" ;;
esac
"""


def headers(sandbox: Sandbox, port: int) -> dict[str, str]:
    return {"Host": sandbox.get_host(port), "E2B-Traffic-Access-Token": sandbox.traffic_access_token or ""}


def wait_for(sandbox: Sandbox, port: int) -> httpx.Response:
    for _ in range(600):
        response = httpx.get(os.environ["E2B_SANDBOX_URL"], headers=headers(sandbox, port), timeout=60)
        if response.status_code != 502:
            break
        time.sleep(0.1)
    return response


@pytest.fixture(scope="module")
def port(sandbox: Sandbox) -> int:
    sandbox.files.write("/tmp/server", SERVER)
    sandbox.commands.run("exec nc -ll -p 8000 -e sh /tmp/server", background=True, timeout=0)
    wait_for(sandbox, 8000)
    return 8000


def test_a_server_gets_the_request_without_the_tokens(sandbox: Sandbox, port: int) -> None:
    url, key = os.environ["E2B_SANDBOX_URL"] + "/a.b?c=d", os.environ["E2B_API_KEY"]
    own = {"X-API-Key": key, "Authorization": "Bearer of-the-application"}
    older = {"X-API-Key": "e2b_" + key.encode().hex(), "X-Access-Token": "of-the-application"}
    seen = httpx.get(url, headers=headers(sandbox, port) | older, timeout=60).text
    assert "e2b_" not in seen and "of-the-application" in seen
    seen = httpx.get(url, headers=headers(sandbox, port) | own, timeout=60).text
    assert seen.startswith("GET /a.b?c=d HTTP/1.1") and "of-the-application" in seen
    assert key not in seen and str(sandbox.traffic_access_token) not in seen
    assert httpx.get(url, headers={"Host": sandbox.get_host(port)}).status_code == 401
    closed = httpx.get(url, headers=headers(sandbox, 9), timeout=60)
    assert closed.status_code == 502 and "port is not open" in closed.json()["message"]


def test_an_upgraded_connection_carries_both_directions(sandbox: Sandbox, port: int) -> None:
    lines = headers(sandbox, port) | {"Connection": "keep-alive, Upgrade", "Upgrade": "websocket"}
    head = "GET / HTTP/1.1\r\n" + "".join(f"{name}: {value}\r\n" for name, value in lines.items()) + "\r\n"
    with socket.create_connection(GATEWAY, 60) as link, link.makefile("rb") as answers:
        link.sendall(head.encode())
        assert b" 101 " in answers.readline()
        while answers.readline().strip():
            pass
        link.sendall(b"one\n")
        assert answers.readline() == b"one\n"
        link.sendall(b"two")
        link.shutdown(socket.SHUT_WR)
        assert answers.read() == b"two"


@pytest.mark.long
def test_a_response_streams_and_ends_with_its_client(sandbox: Sandbox, port: int) -> None:
    sandbox.files.write("/tmp/streaming", "")
    url = os.environ["E2B_SANDBOX_URL"] + "/stream"
    with httpx.stream("GET", url, headers=headers(sandbox, port), timeout=60) as response:
        assert next(response.iter_lines()) == "first"
    sandbox.commands.run("while [ -e /tmp/streaming ]; do sleep 0.1; done")


@pytest.mark.long
def test_a_server_on_the_address_of_the_guest_is_reached(sandbox: Sandbox) -> None:
    page = os.urandom(3 << 20)
    sandbox.files.write("/www/index.html", page)
    address = "$(ip -o -4 address show scope global | awk '{ print $4; exit }' | cut -d/ -f1)"
    sandbox.commands.run(f'exec httpd -f -h /www -p "{address}:8001"', background=True, timeout=0)
    assert wait_for(sandbox, 8001).content == page
