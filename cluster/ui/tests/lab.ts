// The hosts of the lab, and consoles that are signed in to their cluster.

import { type ChildProcess, execFile, spawn } from "node:child_process";
import { createInterface } from "node:readline";
import { promisify } from "node:util";
import { type BrowserContext, test as base, expect, type Page } from "@playwright/test";
import type { VmView } from "../src/api/schema";

export { expect };
/** For what waits for an emulated guest. */
export const SLOW = { timeout: 240_000 };
export const BLIXARD = process.env.BENCH ? "blixard" : "../../target/programs/blixard";

const pidOf = (host: number) => process.env.HOST_PIDS?.split(" ")[host] ?? "none";
export const nodeUrl = (host: number) => `https://10.77.0.${host + 1}:7440`;

/** Runs a script as root on a host, and returns its output. */
export async function sh(script: string, host = 0): Promise<string> {
  const path = "PATH=/usr/local/bin:/usr/sbin:/usr/bin";
  const words = ["-t", pidOf(host), "-a", "-r", "-w", "env", "-i", path, "HOME=/root", "sh", "-ec", script];
  return (await promisify(execFile)("nsenter", words)).stdout.trim();
}

export async function inspect(name: string): Promise<VmView> {
  return JSON.parse(await sh(`blixard inspect ${name}`))[0];
}

export function token(name: string, options = "--role admin"): Promise<string> {
  return sh(`blixard -q token create --replace --ttl 1d ${options} ${name}`);
}

/** A running `blixard ui`. */
export class Command {
  readonly process: ChildProcess;
  private readonly links: AsyncIterator<string>;

  /** Without options, it uses the socket of the first host. */
  constructor(options = ["-H", `/proc/${pidOf(0)}/root/run/blixard-node/node.sock`], more: string[] = []) {
    const child = spawn(BLIXARD, [...options, "-q", "ui", "--no-open", ...more], {
      stdio: ["ignore", "pipe", "inherit"],
    });
    this.process = child;
    this.links = createInterface(child.stdout)[Symbol.asyncIterator]();
  }

  async link(): Promise<string> {
    return (await this.links.next()).value;
  }
}

/** With UI_FILES, the pages get newer files than those in the programs. */
async function useNewFiles(context: BrowserContext): Promise<void> {
  const folder = process.env.UI_FILES;
  if (!folder) return;
  await context.route(/\/ui\/app\.\w+$/, (route) =>
    route.fulfill({ path: `${folder}/${route.request().url().split("/").pop()}` }),
  );
}

/** Signs in to the console that a node serves. */
export async function signIn(page: Page, host: number, secret: string): Promise<void> {
  await page.goto(nodeUrl(host));
  await page.getByLabel("API token").fill(secret);
  await page.keyboard.press("Enter");
  await expect(page.getByRole("heading", { name: "Overview" })).toBeVisible();
}

export async function visit(page: Page, path: string): Promise<void> {
  await page.goto(new URL(`/ui/${path}`, page.url()).href);
}

export const button = (page: Page, name: string) => page.getByRole("button", { name, exact: true });
export const dialog = (page: Page) => page.getByRole("dialog");
export const row = (page: Page, name: string) =>
  page.getByRole("row").filter({ has: page.getByText(name, { exact: true }) });

/** Submits the open dialog, and waits until its action has succeeded. */
export async function confirm(page: Page): Promise<void> {
  await dialog(page).locator("[type=submit]").click();
  await expect(dialog(page).getByRole("alert").or(page.locator("body:not(:has(dialog))"))).toBeVisible(SLOW);
  expect(await dialog(page).allInnerTexts()).toEqual([]);
}

/** `ui` is a page that `blixard ui` has signed in. Each test fails on an exception or a violated policy. */
export const test = base.extend<{ ui: Page }>({
  context: async ({ context }, use) => {
    const faults: string[] = [];
    await useNewFiles(context);
    context.on("weberror", (error) => faults.push(String(error.error().stack)));
    context.on("dialog", (alert) => faults.push(`a script has opened a dialog: ${alert.message()}`));
    context.on("console", (message) => {
      const isOurs = message.page()?.url().includes("/ui/");
      if (isOurs && /Content Security Policy|Trusted/.test(message.text())) faults.push(message.text());
    });
    await use(context);
    expect(faults).toEqual([]);
  },
  ui: async ({ page }, use) => {
    const command = new Command();
    await page.goto(await command.link());
    await expect(page.getByRole("heading", { name: "Overview" })).toBeVisible();
    await use(page);
    command.process.kill();
  },
});
