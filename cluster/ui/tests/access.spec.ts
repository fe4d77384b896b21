// Who gets in, what they see, and what happens when tokens or nodes go away.

import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import {
  button,
  Command,
  confirm,
  dialog,
  expect,
  nodeUrl,
  row,
  sh,
  signIn,
  test,
  token,
  visit,
} from "./lab";

const create = (project: string, name: string, host = 0) =>
  sh(`blixard -p ${project} create --name ${name} -m 64M busybox`, host);

test.beforeAll(() => Promise.all([create("red", "red-1"), create("blue", "blue-1")]));
test.afterAll(() =>
  sh("for it in red blue; do blixard -p $it ps -aq | xargs -r blixard -p $it rm --wait; done"),
);

const ROLES = [
  ["viewer", "", "blue-1 Nodes"],
  ["user", "", "blue-1 Nodes Remove Terminal"],
  ["operator", "", "blue-1 Nodes Remove Terminal Tokens Policies Audit"],
  ["admin", "", "blue-1 Nodes Remove Terminal Tokens Policies Audit"],
  ["viewer", "red", ""],
  ["user", "red", "Remove Terminal"],
  ["operator", "red", "Remove Terminal"],
  ["admin", "red", "Remove Terminal Policies Audit"],
] as const;

for (const [role, project, offered] of ROLES) {
  test(`the role ${role} in ${project || "the cluster"} is offered what the node permits`, async ({
    page,
  }) => {
    const refused: string[] = [];
    page.on("response", (response) => response.status() === 403 && refused.push(response.url()));
    await signIn(
      page,
      1,
      await token(`${role}-${project || "all"}`, `--role ${role} ${project && `-p ${project}`}`),
    );
    await expect(page.getByText("No problems")).toBeVisible();
    await visit(page, "vms");
    await expect(page.locator(".toolbar").getByRole("status")).toHaveText(project ? "1 VM" : "2 VMs");
    const others = await page.getByRole("link", { name: "blue-1" }).allInnerTexts();
    await page.getByRole("link", { name: "red-1" }).click();
    await expect(page.getByRole("link", { name: "Summary" })).toBeVisible();
    const texts = [...others, ...(await page.locator("a, button").allInnerTexts())].map(
      (text) => text.split(" ")[0],
    );
    const all = ROLES[3][2].split(" ");
    expect(all.filter((text) => texts.includes(text)).join(" ")).toBe(offered);
    for (const link of await page.getByRole("navigation", { name: "Main" }).getByRole("link").all()) {
      await link.click();
      await expect(page.getByLabel("Loading")).toHaveCount(0);
    }
    expect(refused).toEqual([]);
  });
}

test("a token that is revoked ends the session, and a wrong one begins none", async ({ ui, context }) => {
  await visit(ui, "tokens");
  await button(ui, "Create a token").click();
  await dialog(ui).getByLabel("Name").fill("brief");
  await button(ui, "Create").click();
  const secret = await dialog(ui).getByRole("figure", { name: "Token" }).locator("code").innerText();
  await button(ui, "Close").click();
  const page = await context.newPage();
  await signIn(page, 2, ` BLIXARD_TOKEN=${secret} `);
  await button(ui, "Revoke brief").click();
  await confirm(ui);
  await expect(page.getByText("You were signed out")).toBeVisible();
  expect(await page.evaluate(() => JSON.stringify(localStorage))).not.toContain(secret);
  await page.getByLabel("API token").fill(secret);
  await button(page, "Sign in").click();
  await expect(page.getByLabel("API token")).toHaveAttribute("aria-invalid", "true");
});

test("blixard ui reaches a remote cluster, and each of its links works once", async ({ page }) => {
  const command = new Command([
    "-H",
    nodeUrl(1),
    "--token",
    await token("remote", "--role viewer"),
    "-p",
    "red",
  ]);
  const link = await command.link();
  await page.goto(link);
  await expect(page.getByText("remote · viewer")).toBeVisible();
  await expect(page).toHaveURL(/\/ui\/\?project=red$/);
  await button(page, "Sign out").click();
  await page.goto(link);
  await expect(page.getByText("This link is no longer valid")).toBeVisible();
  await page.goto(await command.link());
  await expect(page.getByText("No problems")).toBeVisible();
  command.process.kill();
  await expect(page.getByText("Disconnected.")).toBeVisible();
});

test("a fixed port gets a new origin, and another user of the computer cannot use its link", async ({
  page,
}) => {
  const command = new Command(undefined, ["--port", "7441"]);
  const link = await command.link();
  expect(link).toMatch(/^http:\/\/\w{12}\.localhost:7441\//);
  const login = `curl -s -X POST -H 'authorization: Bearer ${link.split("=")[1]}' http://127.0.0.1:7441/login`;
  expect(await sh(`setpriv --reuid 65534 ${login}`)).toContain("only the user who runs blixard ui");
  await page.goto(link);
  await expect(page.getByText("all rights")).toBeVisible();
  command.process.kill();
});

test("a secret that was replaced while the dialog was open is not deleted", async ({ ui }) => {
  await sh("printf old | blixard -p red secret set key");
  await visit(ui, "secrets");
  await button(ui, "Delete key").click();
  await expect(dialog(ui)).toContainText("blixard -p red secret rm key");
  await sh("printf new | blixard -p red secret set key");
  await button(ui, "Delete").click();
  await expect(dialog(ui)).toContainText("Somebody else has changed this meanwhile");
  await confirm(ui);
});

test("a token that was replaced while the dialog was open is not revoked", async ({ ui }) => {
  await token("rotated");
  await visit(ui, "tokens");
  await button(ui, "Revoke rotated").click();
  await expect(dialog(ui)).toContainText("blixard token rm rotated");
  await sh("blixard token rm rotated");
  await token("rotated");
  await button(ui, "Revoke").click();
  await expect(dialog(ui)).toContainText("Somebody else has changed this meanwhile");
  expect(await sh("blixard token ls")).toContain("rotated");
  await confirm(ui);
});

test("a page of another origin can do nothing with the login", async ({ ui, context }) => {
  await signIn(await context.newPage(), 0, await token("elsewhere"));
  // A guest that publishes a port has the console's address.
  const seen: string[] = [];
  const guest = createServer((request, response) =>
    response.end(`<p>${seen.push(request.rawHeaders.join())}`),
  );
  await new Promise<void>((resolve) => guest.listen(0, "127.0.0.1", resolve));
  const page = await context.newPage();
  await page.goto(`http://127.0.0.1:${(guest.address() as AddressInfo).port}/`);
  for (const origin of [new URL(ui.url()).origin, nodeUrl(0)]) {
    const attempts = await page.evaluate(async (to) => {
      const vms = `${to}/v1/projects/red/vms`;
      await fetch(`${vms}/red-1:start`, { method: "POST", mode: "no-cors", credentials: "include" }).catch(
        () => {},
      );
      const read = await fetch(vms, { credentials: "include" }).then(
        () => "read",
        () => "refused",
      );
      const socket = new WebSocket(`${to.replace("http", "ws")}/v1/watch`);
      const watched = await new Promise((resolve) => {
        socket.onopen = () => resolve("watched");
        socket.onerror = () => resolve("refused");
      });
      const frame = document.body.appendChild(
        Object.assign(document.createElement("iframe"), { src: `${to}/ui/` }),
      );
      await new Promise((resolve) => frame.addEventListener("load", resolve));
      return [read, watched];
    }, origin);
    expect(attempts).toEqual(["refused", "refused"]);
  }
  expect(page.frames().filter((frame) => frame.url().includes("/ui/"))).toEqual([]);
  expect(seen.join()).not.toMatch(/cookie|authorization/i);
  expect(await sh("blixard -p red inspect red-1")).toContain('"desired": "stopped"');
  guest.close();
});

test("ten tabs follow the cluster, and an eleventh still gets answers", async ({ page, context }) => {
  await signIn(page, 0, await token("tabs"));
  const tabs = await Promise.all(Array.from({ length: 10 }, () => context.newPage()));
  for (const tab of tabs) {
    await tab.goto(`${nodeUrl(0)}/ui/vms`);
    await expect(row(tab, "red-1")).toBeVisible();
  }
  await create("red", "red-2");
  for (const tab of tabs) await expect(row(tab, "red-2")).toBeVisible();
  await visit(page, "vms/red/red-2");
  await button(page, "Remove").click();
  await confirm(page);
  for (const tab of tabs) await expect(row(tab, "red-2")).toHaveCount(0);
  await button(page, "Sign out").click();
  for (const tab of tabs) await expect(button(tab, "Sign in")).toBeVisible();
});

test("the console outlives a killed leader, and catches up when its own node is back", async ({
  page,
  context,
}) => {
  const leader = Number(JSON.parse(await sh("blixard cluster status -o json")).leader.at(-1));
  const [other, secret, atLeader] = [(leader + 1) % 3, await token("failover"), await context.newPage()];
  await signIn(page, other, secret);
  await signIn(atLeader, leader, secret);
  await visit(atLeader, "vms");
  await expect(row(atLeader, "blue-1")).toBeVisible();

  await sh("systemctl kill -s KILL blixard-node; systemctl stop blixard-node", leader);
  await expect(atLeader.getByText("Disconnected.")).toBeVisible();
  await expect(row(atLeader, "blue-1")).toBeVisible();
  await expect(
    page.getByRole("link", { name: new RegExp(`rig${leader} is (suspected|down)`) }),
  ).toBeVisible();
  await visit(page, "vms/blue/blue-1");
  await button(page, "Edit").click();
  await dialog(page).getByLabel("Labels").fill("seen=later");
  await confirm(page);
  await create("blue", "blue-2", other);

  await sh("systemctl start blixard-node", leader);
  await expect(row(atLeader, "blue-2")).toBeVisible();
  await expect(atLeader.getByText("Disconnected.")).toHaveCount(0);
  await atLeader.getByLabel("Filter").fill("label=seen=later");
  await expect(row(atLeader, "blue-1")).toBeVisible();
  await visit(page, "");
  await expect(page.getByText("3 of 3")).toBeVisible();
});
