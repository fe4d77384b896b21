"""Commands and terminals."""

import hashlib

import pytest
from e2b import (
    AuthenticationException,
    CommandExitException,
    InvalidArgumentException,
    NotFoundException,
    PtySize,
    Sandbox,
    SandboxException,
    SandboxNotRunningException,
    TimeoutException,
)
from host import until


def running(sandbox: Sandbox) -> list[int]:
    return [process.pid for process in sandbox.commands.list()]


def test_a_command_has_its_outputs_exit_code_variables_folder_and_user(sandbox: Sandbox) -> None:
    result = sandbox.commands.run('echo "$A $USER $PWD"; echo é >&2', envs={"A": "'$b"}, cwd="/etc")
    assert (result.stdout, result.stderr) == ("'$b root /etc\n", "é\n")
    assert (result.exit_code, result.error) == (0, None)
    sandbox.commands.run("mkdir -p /home/ada/src; echo ada:x:1234:1234::/home/ada:/bin/sh >>/etc/passwd")
    with pytest.raises(CommandExitException) as failed:
        sandbox.commands.run("echo $(id -u) $USER $PWD; exit 3", user="ada", cwd="src")
    assert (failed.value.stdout, failed.value.exit_code) == ("1234 ada /home/ada/src\n", 3)
    assert failed.value.error == "exit status 3"
    assert sandbox.commands.run("stat -c %u .", user="ada", cwd="/home/user").stdout == "1234\n"
    sandbox.commands.run("echo PATH=/bin >/home/ada/.profile")
    result = sandbox.commands.run("echo $PATH$BLIXARD_PATH", user="ada", envs={"PATH": "/venv:/bin"})
    assert result.stdout == "/venv:/bin:/bin\n"


def test_wrong_requests_raise_the_exceptions_of_the_sdk(sandbox: Sandbox) -> None:
    with pytest.raises(AuthenticationException, match="nobody-here"):
        sandbox.commands.run("true", user="nobody-here")
    with pytest.raises(InvalidArgumentException, match="/no/folder"):
        sandbox.commands.run("true", cwd="/no/folder")
    with pytest.raises(InvalidArgumentException, match="longer than"):
        sandbox.commands.run("#" * 200_000)
    with pytest.raises(NotFoundException):
        sandbox.commands.connect(999_999)
    with pytest.raises(NotFoundException):
        sandbox.commands.send_stdin(999_999, "x")
    with pytest.raises(NotFoundException):
        sandbox.commands.stream_input(999_999, ["x"])


def test_a_command_in_the_background_is_listed_and_killed(sandbox: Sandbox) -> None:
    handle = sandbox.commands.run("sleep 600", background=True, envs={"A": "b"}, cwd="/tmp")
    [listed] = [process for process in sandbox.commands.list() if process.pid == handle.pid]
    assert (listed.cmd, listed.args) == ("/bin/bash", ["-l", "-c", "sleep 600"])
    assert (listed.envs, listed.cwd, listed.tag) == ({"A": "b"}, "/tmp", None)
    with pytest.raises(SandboxException, match="takes no input"):
        handle.send_stdin("x")
    assert handle.kill()
    with pytest.raises(CommandExitException) as killed:
        handle.wait()
    assert (killed.value.exit_code, killed.value.error) == (-1, "signal: killed")
    assert not handle.kill()
    assert handle.pid not in running(sandbox)


def test_input_reaches_a_command_whose_client_connects_later(sandbox: Sandbox) -> None:
    handle = sandbox.commands.run("cat", background=True, stdin=True)
    handle.disconnect()
    sandbox.commands.send_stdin(handle.pid, "one ")
    sandbox.commands.send_stdin(handle.pid, "")
    sandbox.commands.stream_input(handle.pid, ["two ", b"three"])
    again = sandbox.commands.connect(handle.pid)
    sandbox.commands.close_stdin(handle.pid)
    assert again.wait().stdout == "one two three"


def test_the_timeout_ends_the_call_and_the_command(sandbox: Sandbox) -> None:
    with pytest.raises(TimeoutException):
        sandbox.commands.run("sleep 601", timeout=1)
    until(lambda: all("sleep 601" not in process.args for process in sandbox.commands.list()))


def test_a_terminal_takes_keys_and_a_new_size(sandbox: Sandbox) -> None:
    terminal = sandbox.pty.create(PtySize(rows=24, cols=80), envs={"A": "b"})
    sandbox.pty.resize(terminal.pid, PtySize(rows=31, cols=100))
    sandbox.pty.send_stdin(terminal.pid, b"echo $A$TERM $(stty size); exit\n")
    shown = bytearray()
    assert terminal.wait(on_pty=shown.extend).exit_code == 0
    assert b"bxterm-256color 31 100\r\n" in shown


@pytest.mark.long
def test_megabytes_of_input_and_output_arrive_whole(sandbox: Sandbox) -> None:
    text = "".join(f"{number}\n" for number in range(1, 700_001))
    assert sandbox.commands.run("seq 700000", timeout=0).stdout == text
    handle = sandbox.commands.run("sha256sum", background=True, stdin=True, timeout=0)
    handle.send_stdin(text)
    sandbox.commands.stream_input(handle.pid, [text[:100_000]] * 20)
    handle.close_stdin()
    digest = hashlib.sha256((text + text[:100_000] * 20).encode()).hexdigest()
    assert handle.wait().stdout.split()[0] == digest


@pytest.mark.long
def test_commands_have_the_variables_of_their_sandbox_and_end_with_it() -> None:
    sandbox = Sandbox.create(envs={"A": "sandbox", "B": "sandbox"}, request_timeout=300)
    assert sandbox.commands.run("echo $A $B", envs={"B": "command"}).stdout == "sandbox command\n"
    handle = sandbox.commands.run("sleep 600", background=True, timeout=0)
    sandbox.kill()
    with pytest.raises(SandboxNotRunningException):
        handle.wait()
