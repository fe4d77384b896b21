"""What API keys and access tokens open."""

import os
import ssl
import subprocess
from pathlib import Path

import httpx
import pytest
from e2b import AuthenticationException, Sandbox, SandboxException, SandboxNotFoundException
from host import blixard, until

URL = os.environ["E2B_SANDBOX_URL"]


def health(sandbox_id: str, token: str | None) -> int:
    headers = {"E2b-Sandbox-Id": sandbox_id, "X-Access-Token": token or ""}
    return httpx.get(f"{URL}/health", headers=headers).status_code


def access_token(sandbox: Sandbox) -> str:
    return str(sandbox.connection_config.sandbox_headers["X-Access-Token"])


def test_tokens_open_only_their_project_and_sandbox_until_they_are_revoked(sandbox: Sandbox) -> None:
    key = blixard("token", "create", "--role", "user", "--project", "other", "other")
    other = Sandbox.create(api_key=key)
    assert other.sandbox_id in blixard("--project", "other", "ps", "-o", "name")
    assert [info.sandbox_id for info in Sandbox.list(api_key=key).next_items()] == [other.sandbox_id]
    with pytest.raises(SandboxNotFoundException):
        Sandbox.connect(sandbox.sandbox_id, api_key=key)
    assert not Sandbox.kill(other.sandbox_id)

    assert health(other.sandbox_id, access_token(other)) == 204
    for token in [access_token(sandbox), other.traffic_access_token, key, None]:
        assert health(other.sandbox_id, token) == 401

    subprocess.run(["systemctl", "restart", "blixard-sandbox"], check=True)
    until(lambda: subprocess.run(["curl", "-s", f"{URL}/health"]).returncode == 0)
    assert other.commands.run("echo still").stdout == "still\n"

    blixard("token", "rm", "other")
    with pytest.raises(AuthenticationException):
        other.commands.run("true")
    with pytest.raises(AuthenticationException):
        other.get_info()
    blixard("--project", "other", "rm", "--force", other.sandbox_id)


def test_the_node_decides_what_a_key_may_do(sandbox: Sandbox) -> None:
    key = blixard("token", "create", "--replace", "--role", "viewer", "viewer")
    assert Sandbox.get_info(sandbox.sandbox_id, api_key="e2b_" + key.encode().hex()).state == "running"
    with pytest.raises(SandboxException, match="403"):
        Sandbox.create(api_key=key)
    with pytest.raises(SandboxException, match="403"):
        Sandbox.kill(sandbox.sandbox_id, api_key=key)
    # A viewer gets an access token too, which has the viewer's rights.
    info = httpx.get(f"{URL}/sandboxes/{sandbox.sandbox_id}", headers={"X-API-Key": key}).json()
    headers = {"E2b-Sandbox-Id": sandbox.sandbox_id, "X-Access-Token": info["envdAccessToken"]}
    assert httpx.post(f"{URL}/process.Process/List", headers=headers, json={}).status_code == 403

    authority, secret = key.split(".")[2:]
    for wrong in ["e2b_123", key.replace(secret, "0" * 64), key.replace(authority, "0" * 64)]:
        with pytest.raises(AuthenticationException):
            Sandbox.list(api_key=wrong).next_items()


@pytest.mark.long
def test_a_gateway_with_tls_and_the_same_key_takes_the_same_tokens(sandbox: Sandbox, tmp_path: Path) -> None:
    certificates = """set -e; export OPENSSL_CONF=/etc/ssl/openssl.cnf
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=authority -keyout ca.key -out ca.pem \
            -addext keyUsage=keyCertSign
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=gateway -keyout key.pem -out cert.pem \
            -CA ca.pem -CAkey ca.key -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"""
    subprocess.run(certificates, shell=True, cwd=tmp_path, check=True)
    serve = """blixard --host https://10.77.0.1:7440 sandbox serve --listen 127.0.0.1:0
        --tls-cert cert.pem --tls-key key.pem --key-file /var/lib/blixard-sandbox/key"""
    # The gateway must not use a token of its own.
    token = blixard("token", "create", "--replace", "--role", "admin", "--ttl", "1d", "admin")
    own = os.environ | {"BLIXARD_TOKEN": token}
    with subprocess.Popen(serve.split(), cwd=tmp_path, env=own, stdout=subprocess.PIPE, text=True) as gateway:
        try:
            assert gateway.stdout
            url = gateway.stdout.readline().strip()
            client = httpx.Client(base_url=url, verify=ssl.create_default_context(cafile=tmp_path / "ca.pem"))
            headers = {"E2b-Sandbox-Id": sandbox.sandbox_id, "X-Access-Token": access_token(sandbox)}
            assert client.get("/health", headers=headers).status_code == 204
            assert client.get("/v2/sandboxes").status_code == 401
            script = f"import e2b; print(e2b.Sandbox.connect('{sandbox.sandbox_id}').commands.run('id'))"
            trust = {"E2B_API_URL": url, "E2B_SANDBOX_URL": url, "SSL_CERT_FILE": str(tmp_path / "ca.pem")}
            assert b"root" in subprocess.check_output(["python", "-c", script], env=os.environ | trust)
        finally:
            gateway.terminate()


def test_a_gateway_does_not_start_where_tokens_would_not_count_or_could_be_read(tmp_path: Path) -> None:
    for options, words in [
        (["--host", "/run/blixard/node.sock"], "only at its TLS port"),
        (["--host", "http://127.0.0.1:7440"], "only at its TLS port"),
        (["--host", "https://10.77.0.1:7440", "--listen", "10.77.0.1:0"], "--tls-cert"),
    ]:
        serve = ["blixard", "sandbox", "serve", "--key-file", str(tmp_path / "key"), *options]
        result = subprocess.run(serve, capture_output=True, text=True, timeout=30)
        assert result.returncode == 2 and words in result.stderr
