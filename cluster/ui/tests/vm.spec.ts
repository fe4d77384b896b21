// The life of a VM with a real guest, from the form to its removal.

import { readFileSync } from "node:fs";
import { button, confirm, dialog, expect, inspect, row, SLOW, sh, test, visit } from "./lab";

const MARKUP = "<img src=x onerror=alert(1)><script>alert(2)</script>";
const VM = "vms/default/web";

test.describe.configure({ mode: "serial" });

test("errors of the API appear at their fields, and the input stays", async ({ ui }) => {
  await visit(ui, "run");
  await ui.getByLabel("Image", { exact: true }).fill("busybox");
  await ui.getByLabel("Name", { exact: true }).fill("no name");
  await ui.getByLabel("vCPUs").fill("99");
  await button(ui, "Run").click();
  await expect(ui.getByLabel("vCPUs")).toHaveAccessibleDescription(/32/);
  await expect(ui.getByLabel("Name", { exact: true })).toHaveAttribute("aria-invalid", "true");
  await expect(ui.getByLabel("Name", { exact: true })).toBeFocused();
  await expect(ui.getByLabel("Image", { exact: true })).toHaveValue("busybox");
});

test("a pasted docker run line gives the VM that its command line gives", async ({ ui }) => {
  await ui.getByRole("link", { name: "Run a VM" }).click();
  const options = "-m 128m -e 'A=b c' -p 8080:80 -w /tmp -l 'note=<b>x</b>' --restart on-failure:3";
  const script = `echo "${MARKUP}"; trap exit TERM; sleep 9999 & wait`;
  await ui
    .getByLabel("docker run line")
    .fill(`docker run -d --name web ${options} \\\n --entrypoint sh busybox -c '${script}'`);
  const line = await ui.getByRole("figure").locator("code").innerText();
  await sh(line.replace("run -d", "create").replace("--name web", "--name twin"));
  const twin = await inspect("twin");
  await sh("blixard rm --wait twin");
  await button(ui, "Run").click();
  await expect(ui).toHaveURL(new RegExp(`${VM}$`));
  await expect(ui.getByText("running", { exact: true })).toBeVisible(SLOW);
  await expect(ui.getByText("note=<b>x</b>")).toBeVisible();
  await expect(ui.getByText("Run the kernel")).toBeVisible(SLOW);
  const web = await inspect("web");
  expect([web.spec, web.attachments]).toEqual([twin.spec, twin.attachments]);
});

test("markup in logs stays text", async ({ ui }) => {
  await visit(ui, `${VM}/logs`);
  await expect(ui.getByRole("region", { name: "Output" })).toContainText(MARKUP, SLOW);
  await expect(ui.locator("main img, main script")).toHaveCount(0);
});

test("a user types in the terminal, and leaves it by keyboard", async ({ ui }) => {
  await visit(ui, `${VM}/terminal`);
  await button(ui, "Open a shell").click();
  await expect(ui.locator(".xterm-rows")).toContainText("#", SLOW);
  await ui.keyboard.type(
    "mkdir /data; echo first >'/data/<img src=x onerror=alert(3)>'; sync; echo $((6 * 7))-$A\n",
  );
  await expect(ui.locator(".xterm-rows")).toContainText("42-b c", SLOW);
  await ui.keyboard.press("Shift+Escape");
  await expect(button(ui, "Open a shell")).toBeFocused();
});

test("files are listed, downloaded and uploaded", async ({ ui }) => {
  await visit(ui, `${VM}/files`);
  await ui.getByRole("link", { name: "data/" }).click();
  await button(ui, "Download <img src=x onerror=alert(3)>").click();
  const download = ui.waitForEvent("download");
  await confirm(ui);
  expect(readFileSync(await (await download).path(), "utf8")).toBe("first\n");

  const file = { name: "100% ü.txt", mimeType: "text/plain", buffer: Buffer.alloc(300_000, "x") };
  await ui.getByLabel("Upload a file").setInputFiles(file);
  await confirm(ui);
  await expect(row(ui, file.name)).toContainText("293 KiB");
  await sh("blixard exec web sh -c 'cd /data; chown 7:8 100*; chmod 600 100*; mkdir folder'");
  await ui.getByLabel("Upload a file").setInputFiles({ ...file, buffer: Buffer.from("new") });
  await expect(dialog(ui)).toContainText("The present content of /data/100% ü.txt will be replaced");
  await confirm(ui);
  expect(await sh("blixard exec web sh -c 'stat -c %a:%u:%g:%s /data/100*'")).toBe("600:7:8:3");
  await ui.getByLabel("Upload a file").setInputFiles({ ...file, name: "folder" });
  await button(ui, "Upload").click();
  await expect(dialog(ui)).toContainText("exists, and is not a file");
});

test("a snapshot is taken and restored", async ({ ui }) => {
  await visit(ui, `${VM}/snapshots`);
  await button(ui, "Take a snapshot").click();
  await dialog(ui).getByLabel("Name").fill("before");
  await confirm(ui);
  await sh("blixard exec web sh -c 'rm -r /data; sync'");
  await button(ui, "Restore web@before").click();
  await expect(dialog(ui)).toContainText("The disk and the image of web go back to");
  await confirm(ui);
  expect(await sh("blixard wait --for ready web >/dev/null; blixard exec web sh -c 'cat /data/\\<*'")).toBe(
    "first",
  );
});

test("an edit of a VM that has changed meanwhile is a conflict, and keeps the input", async ({ ui }) => {
  await visit(ui, VM);
  await button(ui, "Edit").click();
  await dialog(ui).getByLabel("Labels").fill("tier=front");
  await sh("blixard update -m 160M -l theirs=1 web");
  await button(ui, "Save").click();
  await expect(dialog(ui)).toContainText("Somebody else has changed this meanwhile");
  await expect(dialog(ui).getByLabel("Labels")).toHaveValue("theirs=1\ntier=front");
  await expect(dialog(ui).getByLabel("Memory")).toHaveAccessibleDescription(/Changed meanwhile to: 160M/);
  expect((await inspect("web")).spec.labels).toEqual({ note: "<b>x</b>", theirs: "1" });
  await expect(dialog(ui).getByRole("figure")).toContainText("-l tier=front -l note- web");
  await confirm(ui);
  const { labels, memory_mib } = (await inspect("web")).spec;
  expect({ labels, memory_mib }).toEqual({ labels: { tier: "front", theirs: "1" }, memory_mib: 160 });
});

test("saved memory and saved volumes are named before they are lost", async ({ ui }) => {
  await sh(`blixard run -d --name parent -m 128M -v notes:/notes:size=16M --wait ready busybox sleep 999
    blixard fork --suspended parent child; blixard suspend parent`);
  for (const [vm, action, loss] of [
    ["parent", "Stop", "The saved memory of parent will be lost"],
    ["parent", "Remove", /The saved memory of parent will be deleted.* Named volumes stay/],
    ["child", "Remove", "The saved copies of these volumes will be deleted: notes."],
  ] as const) {
    await visit(ui, `vms/default/${vm}`);
    await button(ui, action).click();
    await expect(dialog(ui)).toContainText(loss);
    await ui.keyboard.press("Escape");
  }
  await sh("blixard rm -f --wait child parent; blixard volume rm notes");
});

test("a drain is previewed, and moves the VM with its data", async ({ ui }) => {
  const from = (await inspect("web")).node;
  await visit(ui, `nodes/${from}`);
  await button(ui, "Drain").click();
  await expect(dialog(ui).getByRole("row", { name: /default\/web/ })).toContainText(/moves live|restarts/);
  expect(await sh(`blixard node show ${from}`)).toContain('"cordoned": false');
  await confirm(ui);
  await expect(ui.getByRole("table", { name: "Moves" }).getByRole("row", { name: /web/ })).toContainText(
    "done",
    SLOW,
  );
  await expect(ui.getByText("Nothing is left on this node")).toBeVisible();
  expect((await inspect("web")).node).not.toBe(from);
  await button(ui, "Uncordon").click();
  await confirm(ui);
});

test("an action on several VMs names what is lost, and spares those that the filter hides", async ({
  ui,
}) => {
  await sh("for name in web-2 other; do blixard create --name $name -m 64M -l tier=front busybox; done");
  await visit(ui, "vms?filter=label%3Dtier%3Dfront");
  await expect(row(ui, "other")).toBeVisible();
  await ui.getByLabel("Select all").check();
  await ui.getByLabel("Filter").fill("label=tier=front name!=other");
  await button(ui, "Remove").click();
  await expect(dialog(ui)).toContainText("the logs of web, web-2 will be deleted");
  await expect(dialog(ui).getByRole("figure")).toContainText("blixard -p default rm -f web web-2");
  await confirm(ui);
  await expect(ui.getByText("No VM matches this filter")).toBeVisible();
  await sh("blixard rm other; blixard snapshot rm web@before");
});
