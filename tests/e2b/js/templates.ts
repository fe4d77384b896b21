// Builds a template with real Buildah. `../templates/run.sh` runs it.
import assert from "node:assert/strict";
import { mkdtempSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import { Sandbox, Template } from "e2b";

// An emulated builder starts slowly.
const patience = { requestTimeoutMs: 600_000 };

test("a Dockerfile becomes a template", async () => {
  const fileContextPath = mkdtempSync("/tmp/context-");
  writeFileSync(`${fileContextPath}/note`, "from JavaScript");
  const template = Template({ fileContextPath }).fromDockerfile("FROM own\nCOPY note /srv/\nUSER anna");
  const { templateId } = await Template.build(template, "from-js", patience);
  const sandbox = await Sandbox.create(templateId, patience);
  const { stdout } = await sandbox.commands.run("id -un; cat /srv/note", patience);
  assert.equal(stdout, "anna\nfrom JavaScript");
  await sandbox.kill();
  assert.equal(await Template.exists("from-js"), true);
});
