// Files, watches and ports.
import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { test } from "node:test";
import { FileNotFoundError, type FilesystemEvent, InvalidArgumentError } from "e2b";
import { long, sandbox } from "./shared.ts";

const files = sandbox.files;

test("files are written, listed, read and watched", async () => {
  const paths = ['/js/"ü" \\x', "/js/sub/empty"];
  const written = await files.write(paths.map((path, at) => ({ path, data: at === 0 ? "text" : "" })));
  assert.deepEqual(
    written.map((file) => file.path),
    paths,
  );
  const listed = await files.list("/js", { depth: 2 });
  assert.deepEqual(
    listed.map((entry) => entry.type),
    ["file", "dir", "file"],
  );
  assert.deepEqual(await Promise.all(paths.map((path) => files.read(path))), ["text", ""]);

  const first = Promise.withResolvers<FilesystemEvent>();
  const watch = await files.watchDir("/js", first.resolve, { recursive: true, onExit: first.reject });
  await files.remove("/js/sub/empty");
  const { type, name } = await first.promise;
  await watch.stop();
  assert.deepEqual([type, name], ["remove", "sub/empty"]);
  await assert.rejects(files.read("/js/sub/empty"), FileNotFoundError);
});

test("streams, gzip and metadata keep their content", long, async () => {
  const data = randomBytes(3 << 20);
  for (const gzip of [false, true]) {
    await files.write("/js-stream", new Blob([data]).stream(), { gzip, metadata: { gzip: `${gzip}` } });
    const back = await new Response(await files.read("/js-stream", { format: "stream", gzip })).bytes();
    assert.ok(data.equals(back));
    assert.deepEqual((await files.getInfo("/js-stream")).metadata, { gzip: `${gzip}` });
  }
});

test("wrong paths raise the errors of the SDK", long, async () => {
  await assert.rejects(files.list("/missing"), FileNotFoundError);
  await assert.rejects(
    files.watchDir("/missing", () => {}),
    FileNotFoundError,
  );
  await assert.rejects(files.read("/bin"), InvalidArgumentError);
  await assert.rejects(files.write("/bin", new ArrayBuffer(8 << 20)), InvalidArgumentError);
  assert.equal(await files.makeDir("/bin"), false);
  assert.equal(await files.exists("/bin/sh/below"), false);
});

test("headers choose a port, and its server gets the body", long, async () => {
  await files.write("/js-www/cgi-bin/count", "#!/bin/sh\necho\nhead -c $CONTENT_LENGTH | wc -c\n");
  await sandbox.commands.run("chmod +x /js-www/cgi-bin/count && httpd -h /js-www -p 127.0.0.1:8002");
  const headers = {
    "E2b-Sandbox-Id": sandbox.sandboxId,
    "E2b-Sandbox-Port": "8002",
    "E2B-Traffic-Access-Token": sandbox.trafficAccessToken ?? "",
  };
  const url = `${process.env.E2B_SANDBOX_URL}/cgi-bin/count`;
  const response = await fetch(url, { method: "POST", headers, body: new Uint8Array(1 << 20) });
  assert.equal((await response.text()).trim(), "1048576");
});
