// The life of sandboxes and snapshots.
import assert from "node:assert/strict";
import { test } from "node:test";
import { AuthenticationError, Sandbox, SandboxNotFoundError } from "e2b";
import { long, sandbox } from "./shared.ts";

test("a fork continues from the memory of its parent, and can be killed", async () => {
  await sandbox.commands.run("echo before >/dev/shm/forked");
  const [fork] = await sandbox.fork({ timeoutMs: 100_000 });
  assert.ok(fork instanceof Sandbox, String(fork));
  assert.equal((await fork.commands.run("cat /dev/shm/forked")).stdout, "before\n");
  assert.ok((await fork.getInfo()).endAt.getTime() <= Date.now() + 100_000);
  const listed = await Sandbox.list({ limit: 1, query: { state: ["running"] } }).nextItems();
  assert.deepEqual(
    listed.map((info) => info.sandboxId),
    [fork.sandboxId],
  );
  assert.ok(await Sandbox.kill(fork.sandboxId));
  assert.equal(await fork.isRunning(), false);
  await assert.rejects(fork.getInfo(), SandboxNotFoundError);
});

test("errors have the types of the SDK", async () => {
  await assert.rejects(Sandbox.create({ apiKey: "e2b_123" }), AuthenticationError);
  await assert.rejects(Sandbox.connect("unknown"), SandboxNotFoundError);
  await assert.rejects(Sandbox.create({ network: { allowPublicTraffic: true } }), /allowPublicTraffic/);
});

test("a sandbox is found by metadata, pauses, and becomes a snapshot", long, async () => {
  const metadata = { "a b&c": "100% = x+y ü" };
  const own = await Sandbox.create({ metadata, envs: { GREETING: "hello" }, allowInternetAccess: false });
  assert.ok(await own.pause());
  const [info] = await Sandbox.list({ query: { metadata, state: ["paused"] } }).nextItems();
  assert.deepEqual([info?.sandboxId, info?.metadata], [own.sandboxId, metadata]);
  await own.connect();
  await own.setTimeout(600_000);
  assert.ok((await own.getMetrics()).length > 0);
  const { snapshotId } = await own.createSnapshot();
  const forks = await own.fork({ count: 2 });
  for (const child of [...forks, await Sandbox.create(snapshotId)]) {
    assert.ok(child instanceof Sandbox, String(child));
    assert.equal((await child.commands.run("echo $GREETING")).stdout, "hello\n");
    assert.equal((await child.getInfo()).allowInternetAccess, false);
    await child.kill();
  }
  assert.ok(await Sandbox.deleteSnapshot(snapshotId));
  await own.kill();
});
