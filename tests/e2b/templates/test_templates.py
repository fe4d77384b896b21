"""Builds templates with real Buildah."""

import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from e2b import BuildException, LogEntry, Sandbox, SandboxException, Template, wait_for_file

# An emulated builder starts slowly.
PATIENCE = 600.0
TEXT = "it's \"a\" \\ <<END\nRUN false #"


def blixard(*words: str) -> list[str]:
    return subprocess.run(["blixard", *words], check=True, capture_output=True, text=True).stdout.split()


def output(sandbox: Sandbox, command: str) -> str:
    return sandbox.commands.run(command, request_timeout=PATIENCE).stdout


def test_steps_become_an_image_and_the_next_build_uses_the_cache(tmp_path: Path) -> None:
    (tmp_path / "src").mkdir()
    for name in ["a [1].txt", "src/b.py", "src/.c.py", "src/d.txt"]:
        (tmp_path / name).write_text(name)

    def build(name: str) -> str:
        template = (
            Template(file_context_path=tmp_path)
            .from_image("own")
            .set_envs({"TEXT": TEXT, "MORE": "$TEXT!"})
            .set_workdir("/my 'app'")
            .copy("a*.txt", "all/")
            .copy("src/b.py", "/bin/b <<x", user="root", mode=0o750)
            .copy("src", ".", gzip=False)
            .run_cmd("cat >made <<'END'\n$TEXT\nEND\nid -un >>made; echo done")
            .run_cmd('printf "%s|" "$TEXT" "$MORE" >seen')
        )
        log: list[LogEntry] = []
        Template.build(template, name, memory_mb=192, on_build_logs=log.append, request_timeout=PATIENCE)
        print(*log, sep="\n")
        return "\n".join(entry.message for entry in log)

    assert not Template.exists("my_app")
    first = build("my_app")
    assert "Uploaded 'src'" in first and "[2/7] WORKDIR /my 'app'" in first and "\ndone\n" in first
    second = build("my_app:v2")
    assert "Skipping upload of 'src'" in second and "\ndone\n" not in second
    assert sorted(tag.tag for tag in Template.get_tags("my_app")) == ["default", "v2"]

    sandbox = Sandbox.create("my_app:v2", request_timeout=PATIENCE)
    assert sandbox.get_info().memory_mb == 192
    assert output(sandbox, 'cat seen; printf "%s|" "$TEXT" "$PWD"') == f"{TEXT}|{TEXT}!||/my 'app'|"
    assert output(sandbox, "cat made all/* .c.py d.txt") == "$TEXT\nuser\na [1].txtsrc/.c.pysrc/d.txt"
    assert output(sandbox, "stat -c '%U %a' '/bin/b <<x'; stat -c %U b.py") == "root 750\nuser\n"
    sandbox.kill()
    assert Template.exists("my_app")


def test_a_failing_step_is_named_and_leaves_no_template() -> None:
    template = Template().from_image("own").run_cmd("echo the rea''son; exit 7")
    with pytest.raises(BuildException, match=r"(?s)\[1/1\] RUN .* failed: .*exit status 7.*the reason"):
        Template.build(template, "broken", request_timeout=PATIENCE)
    assert not Template.exists("broken")


def test_what_is_not_enforced_is_refused() -> None:
    with pytest.raises(BuildException, match="maxCpuCount"):
        Template.build(Template().from_image("own"), "large", max_cpu_count=4)
    with pytest.raises(BuildException, match="step 1: .* is not the name of a user"):
        Template.build(Template().from_image("own").set_user("a b"), "wrong", request_timeout=PATIENCE)
    assert not [name for name in blixard("ps", "-a", "-o", "name") if name.startswith("blixard-builder")]


def test_sandboxes_continue_from_the_start_command() -> None:
    start = 'cat /proc/sys/kernel/random/uuid >"$HOME/id"; touch "/tmp/$UP"; exec sleep 10000'
    base = Template().from_image("own").set_envs({"UP": "up"})
    template = base.set_start_cmd(start, wait_for_file("/tmp/up"))
    Template.build(template, "server", request_timeout=PATIENCE)
    assert not [name for name in blixard("image", "ls", "-o", "name") if name.startswith("build:")]

    def identity(memory_mb: int | None) -> str:
        sandbox = Sandbox.create("server", memory_mb=memory_mb, request_timeout=PATIENCE)
        text = output(sandbox, "pidof sleep >/dev/null && cat /home/user/id")
        with pytest.raises(Exception, match="uses the template"):
            Template.delete("server")
        sandbox.kill()
        return text

    # A sandbox of another size runs the command itself.
    assert identity(None) == identity(None) != identity(160)

    def create_once() -> Sandbox:
        return Sandbox.create("server", memory_mb=160, idempotency_key="once", request_timeout=PATIENCE)

    before = blixard("ps", "-a", "-o", "name")
    with ThreadPoolExecutor() as threads:
        first = threads.submit(create_once)
        while set(blixard("ps", "-a", "-o", "name")) <= set(before):
            assert not first.done()
        with pytest.raises(SandboxException, match="has not finished the commands"):
            create_once()
        assert first.result().sandbox_id == create_once().sandbox_id and first.result().kill()

    Template.assign_tags("server", ["stable"])
    Template.remove_tags("server", ["default"])
    assert [tag.tag for tag in Template.get_tags("server")] == ["stable"]
    assert Template.delete("server") and not Template.exists("server")
    names = blixard("ps", "-a", "-o", "name")
    assert [name for name in names if not name.startswith(("template-build-", "sandbox-"))] == []
