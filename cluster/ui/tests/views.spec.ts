// Visits each view with realistic data: in both themes, on a phone, and by keyboard.

import { execFile } from "node:child_process";
import { readFileSync } from "node:fs";
import { promisify } from "node:util";
import type { Page, Route } from "@playwright/test";
import axe from "axe-core";
import { split } from "shlex";
import { BLIXARD, button, confirm, dialog, expect, row, SLOW, sh, test, visit } from "./lab";

const WEB = "vms/shop/storefront-web-1";
const VIEWS = [
  ...["", "nodes", "nodes/rig0", "events", "vms", "run", "vms/shop/mailer", "vms/shop/none"],
  ...["", "/logs", "/terminal", "/files", "/snapshots", "/events"].map((tab) => WEB + tab),
  ...["applications", "applications/shop/storefront", "jobs", "jobs/shop/report", "images", "networks"],
  ...["services", "volumes", "backups", "secrets", "tokens", "quotas", "policies", "audit"],
];

test.beforeAll(async () => {
  test.setTimeout(600_000);
  if (!(await sh("blixard -p shop ps -aq"))) await sh(readFileSync("tests/cluster.sh", "utf8"));
});
test.afterAll(
  () => process.env.UI_FILES || sh("blixard -p shop ps -aq | xargs blixard -p shop rm -f --wait"),
);

async function show(page: Page, view: string): Promise<void> {
  await visit(page, view);
  await expect(page.getByRole("heading", { level: 1 })).toBeVisible();
  await expect(page.getByText("all rights")).toBeAttached();
  await expect(page.getByLabel("Loading")).toHaveCount(0);
}

/** The serious findings of axe-core, and whether the page is wider than the window. */
async function faults(page: Page, name: string): Promise<string[]> {
  const folder = process.env.SCREENSHOTS;
  if (folder) await page.screenshot({ path: `${folder}/${name.replace(/\W+/g, "-")}.png`, fullPage: true });
  await page.evaluate(`if (!window.axe) { ${axe.source} }`);
  const { violations }: axe.AxeResults = await page.evaluate("axe.run({ resultTypes: ['violations'] })");
  const serious = violations.filter((it) => it.impact === "serious" || it.impact === "critical");
  const found = serious.flatMap((it) =>
    it.nodes.map((node) => `${name}: ${it.id}: ${node.html} ${node.failureSummary}`),
  );
  const isWide = await page.evaluate(() => document.documentElement.scrollWidth > innerWidth);
  return isWide ? [...found, `${name}: the page scrolls sideways`] : found;
}

for (const [name, colorScheme, width] of [
  ["dark", "dark", 1360],
  ["light", "light", 1360],
  ["phone", "light", 375],
] as const) {
  test(`no view has a serious fault of accessibility: ${name}`, async ({ ui }) => {
    await ui.emulateMedia({ colorScheme, reducedMotion: "reduce" });
    await ui.setViewportSize({ width, height: 900 });
    const found: string[] = [];
    for (const view of VIEWS) {
      await show(ui, view);
      found.push(...(await faults(ui, `${name} ${view || "overview"}`)));
    }
    for (const [view, action] of [
      [WEB, "Edit"],
      [WEB, "Remove"],
      ["nodes/rig0", "Drain"],
    ] as const) {
      await show(ui, view);
      await button(ui, action).click();
      await expect(dialog(ui).getByRole("figure")).toBeVisible();
      found.push(...(await faults(ui, `${name} dialog ${action}`)));
    }
    await ui.evaluate(() => localStorage.clear());
    await ui.reload();
    await expect(ui.getByRole("heading", { name: "Sign in" })).toBeVisible();
    expect([...found, ...(await faults(ui, `${name} sign in`))]).toEqual([]);
  });
}

test("the command line accepts the command of each action", async ({ ui }) => {
  const lines = new Set<string>();
  const collect = async () => {
    for (const line of await ui.getByRole("figure", { name: "Command line" }).locator("code").allInnerTexts())
      lines.add(line);
  };
  for (const view of VIEWS) {
    await show(ui, view);
    await collect();
    const buttons = ui.locator("main [aria-haspopup=dialog]:not(tbody tr:nth-child(n + 2) *)");
    for (const action of await buttons.all()) {
      await action.click();
      await expect(dialog(ui).getByRole("figure")).toBeVisible();
      for (const field of await dialog(ui).locator("[aria-required=true]").all()) {
        if (!(await field.inputValue())) await field.fill("a=1");
      }
      await collect();
      for (const box of await dialog(ui).getByRole("checkbox").all()) await box.check();
      await collect();
      await ui.keyboard.press("Escape");
    }
  }
  expect(lines.size).toBeGreaterThan(35);
  const wrong: string[] = [];
  for (const line of lines) {
    // With `--help` last, the program checks the other words and does nothing.
    const words = [...split(line).slice(1), "--help"];
    const run = promisify(execFile)(BLIXARD, ["-H", "/none", ...words]);
    await run.catch((error) => error.code === 2 && wrong.push(`${line}: ${error.stderr}`));
  }
  expect(wrong).toEqual([]);
});

test("the overview names a crashed VM with its remedy, and a VM has graphs", async ({ ui }) => {
  const problem = ui.getByRole("listitem").filter({ hasText: "mailer has crashed" });
  await expect(problem).toContainText("Exit code 1", SLOW);
  expect(await sh(await problem.locator("code").innerText())).toContain("no route to the mail server");
  await visit(ui, WEB);
  await expect(ui.getByRole("figure", { name: "Processor" })).toContainText(/Used\s*[\d.]+ %/);
});

test("backups and schedules follow the watch", async ({ ui }) => {
  // No timer that reads at intervals can run in this page.
  await ui.addInitScript(() => Object.assign(window, { setInterval: () => 0 }));
  await ui.reload();
  await show(ui, "backups");
  await sh("blixard -p shop schedule create --backup project --cron @yearly yearly");
  await expect(row(ui, "yearly")).toBeVisible();
  await sh("blixard -p shop schedule rm yearly");
  await expect(row(ui, "yearly")).toHaveCount(0);
  const id = await sh("blixard -p shop -q backup create vm:mailer");
  await expect(row(ui, "vm:mailer")).toContainText("complete");
  await sh(`blixard -p shop backup rm ${id}`);
  await expect(row(ui, "vm:mailer")).toHaveCount(0);
});

test("a compose folder is a part of a snapshot, and is named when a fork is removed", async ({ ui }) => {
  await sh(`mkdir -p /tmp/parts/data; cd /tmp/parts; echo 1 >data/file
    echo 'services: {app: {image: busybox, mem_limit: 128m, command: sleep 999, volumes: [./data:/data:copy]}}' >compose.yaml
    blixard -p parts compose up -d; blixard -p parts snapshot parts-app-1 whole`);
  await show(ui, "vms/parts/parts-app-1/snapshots");
  await expect(row(ui, "parts-app-1@whole")).toContainText("restore --stop parts-app-1 parts-app-1@whole");
  await expect(ui.locator("main").getByRole("button", { name: /^Restore/ })).toHaveCount(0);
  await show(ui, "volumes?project=parts");
  const snapshots = ui.getByRole("row").filter({ hasText: "@" });
  await expect(snapshots).toHaveCount(2);
  await expect(snapshots.getByRole("button", { name: /^Delete/ })).toHaveCount(0);

  await sh("blixard -p parts fork parts-app-1 child");
  const [copy] = /fork-\S+/.exec(await sh("blixard -p parts volume ls")) ?? [];
  await show(ui, "vms/parts/child");
  await button(ui, "Remove").click();
  await expect(dialog(ui)).toContainText(`The volumes of forks will be deleted: ${copy}.`);
  await confirm(ui);
  await expect.poll(() => sh("blixard -p parts volume ls")).not.toContain(copy);
  await sh(
    "cd /tmp/parts; blixard -p parts snapshot rm parts-app-1@whole; blixard -p parts compose down -t 0",
  );
});

test("a backup is restored as a copy, and a job is run once and removed", async ({ ui }) => {
  await show(ui, "backups");
  await ui.getByRole("button", { name: /^Restore/ }).click();
  await dialog(ui).getByLabel("as a copy").fill("again");
  await dialog(ui).getByLabel("restore the rest").check();
  await expect(dialog(ui).getByRole("figure")).toContainText("restore --as again --salvage");
  const request = ui.waitForRequest((it) => it.method() === "POST" && it.url().endsWith("/backup-restores"));
  await confirm(ui);
  expect((await request).postDataJSON()).toMatchObject({ copy_as: "again", salvage: true });
  await expect(ui.getByRole("table", { name: "Restores" })).toContainText("complete", SLOW);
  await sh("blixard -p shop rm -f --wait again");

  await show(ui, "jobs/shop/report");
  await button(ui, "Run").click();
  // The node begins the run, but the page gets no response.
  const lose = async (route: Route) => route.fetch().then(() => route.abort());
  // The route stays in place, because removing it can leave a concurrent request of the page pending for ever.
  let attempts = 0;
  await ui.route(/:run$/, (route) => (attempts++ === 0 ? lose(route) : route.continue()));
  await dialog(ui).locator("[type=submit]").click();
  await expect(dialog(ui).getByRole("alert")).toBeVisible();
  await expect(ui.getByText("1 succeeded")).toBeVisible(SLOW);
  await confirm(ui);
  expect(JSON.parse(await sh("blixard -p shop job ls -o json"))[0].runs).toHaveLength(1);
  await button(ui, "Remove").click();
  await confirm(ui);
  expect(await sh("blixard -p shop job ls")).not.toContain("report");
});

test("volumes, networks, secrets, quotas and policies are changed by keyboard alone", async ({ ui }) => {
  const press = async (name: string) => {
    await expect(button(ui, name)).toBeVisible();
    for (let tabs = 0; !(await button(ui, name).evaluate((it) => it === document.activeElement)); tabs++) {
      expect(tabs, `the keyboard reaches ${name}`).toBeLessThan(100);
      await ui.keyboard.press("Tab");
    }
    await ui.keyboard.press("Enter");
  };
  const policy = 'forbid (principal, action == Action::"vm:fork", resource);';
  for (const [view, action, typed, verb, check, wanted] of [
    ["volumes", "Create a volume", ["typed", "shop", "64M"], "Create", "volume ls", /typed.*64/],
    ["networks", "Create a network", ["typed"], "Create", "network ls", /typed/],
    ["services", "Create a service", ["typed", "shop", "a=b"], "Create", "service ls", /typed/],
    ["secrets", "Add a secret", ["typed", "shop", "value"], "Add", "secret ls", /typed/],
    ["quotas", "Edit shop", ["33"], "Save", "quota show", /33/],
    ["policies", "Add a policy", ["typed", "shop", policy], "Add", "policy show typed", /vm:fork/],
  ] as const) {
    await show(ui, `${view}?project=shop`);
    await press(action);
    await expect(dialog(ui).locator("input").first()).toBeFocused();
    for (const text of typed) {
      await ui.keyboard.press("Control+a");
      await ui.keyboard.type(text);
      await ui.keyboard.press("Tab");
    }
    await press(verb);
    await expect(dialog(ui)).toHaveCount(0);
    expect(await sh(`blixard -p shop ${check}`)).toMatch(wanted);
  }
  for (const [view, verb] of [
    ["volumes", "Delete"],
    ["networks", "Remove"],
    ["services", "Remove"],
    ["secrets", "Delete"],
    ["policies", "Delete"],
  ]) {
    await show(ui, `${view}?project=shop`);
    await press(`${verb} typed`);
    await expect(dialog(ui)).toContainText("This cannot be undone");
    await confirm(ui);
    await expect(row(ui, "typed").or(button(ui, `${verb} typed`))).toHaveCount(0);
  }
});
