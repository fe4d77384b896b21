// Commands and terminals.
import assert from "node:assert/strict";
import { test } from "node:test";
import {
  AuthenticationError,
  CommandExitError,
  InvalidArgumentError,
  NotFoundError,
  TimeoutError,
} from "e2b";
import { sandbox } from "./shared.ts";

test("a command has its outputs, exit code, variables and folder", async () => {
  const result = await sandbox.commands.run("echo $A $PWD; echo é >&2", { envs: { A: "b" }, cwd: "/etc" });
  assert.deepEqual([result.stdout, result.stderr, result.exitCode], ["b /etc\n", "é\n", 0]);
  await assert.rejects(
    sandbox.commands.run("exit 3"),
    (error) => error instanceof CommandExitError && error.exitCode === 3,
  );
});

test("wrong requests and timeouts throw the errors of the SDK", async () => {
  await assert.rejects(sandbox.commands.run("true", { user: "nobody-here" }), AuthenticationError);
  await assert.rejects(sandbox.commands.run("true", { cwd: "/no/folder" }), InvalidArgumentError);
  await assert.rejects(sandbox.commands.connect(999_999), NotFoundError);
  await assert.rejects(sandbox.commands.run("sleep 600", { timeoutMs: 500 }), TimeoutError);
});

test("a command in the background is listed and killed", async () => {
  const handle = await sandbox.commands.run("sleep 600", { background: true });
  const listed = (await sandbox.commands.list()).find((process) => process.pid === handle.pid);
  assert.deepEqual(listed?.args, ["-l", "-c", "sleep 600"]);
  assert.equal(await handle.kill(), true);
  await assert.rejects(handle.wait(), CommandExitError);
  assert.equal(await sandbox.commands.kill(handle.pid), false);
});

test("input reaches a command whose client connects again", async () => {
  const handle = await sandbox.commands.run("cat", { background: true, stdin: true });
  await handle.disconnect();
  const again = await sandbox.commands.connect(handle.pid);
  await sandbox.commands.sendStdin(handle.pid, "one");
  await sandbox.commands.closeStdin(handle.pid);
  assert.equal((await again.wait()).stdout, "one");
});

test("a terminal takes keys and a new size", async () => {
  const shown: Uint8Array[] = [];
  const terminal = await sandbox.pty.create({ cols: 80, rows: 24, onData: (data) => void shown.push(data) });
  await sandbox.pty.resize(terminal.pid, { cols: 100, rows: 31 });
  await sandbox.pty.sendInput(terminal.pid, new TextEncoder().encode("stty size; exit\n"));
  await terminal.wait();
  assert.match(Buffer.concat(shown).toString(), /31 100\r\n/);
});
