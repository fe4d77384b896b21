// Measures the list with 10,000 VMs. `bench/console.sh` starts the node.

import { execFileSync } from "node:child_process";
import { request } from "node:http";
import { ulid } from "ulid";
import { atMost } from "../src/lib/tasks";
import { BLIXARD, Command, expect, test } from "./lab";

const [VMS, ROUNDS] = [10_000, 9];

function post(path: string, body: object): Promise<void> {
  const options = {
    socketPath: process.env.BLIXARD_HOST,
    method: "POST",
    path: `/v1/projects/default/vms${path}`,
  };
  return new Promise((resolve, reject) => {
    const sent = request({ ...options, headers: { "content-type": "application/json" } }, (response) => {
      response
        .resume()
        .on("end", () =>
          (response.statusCode ?? 0) < 300 ? resolve() : reject(new Error(response.statusMessage)),
        );
    });
    sent.on("error", reject).end(JSON.stringify(body));
  });
}

// The conditions below are evaluated in the page, which its policy forbids.
test.use({ bypassCSP: true });

test("a list of 10,000 VMs", async ({ page }) => {
  const names = Array.from({ length: VMS }, (_, number) => `vm-${String(number).padStart(5, "0")}`);
  const spec = { image: "stand-in", memory_mib: 32, disk_mib: 16, labels: { app: "shop", tier: "front" } };
  await atMost(16, names, (name) => post("", { id: ulid(), name, spec }));
  const command = new Command([]);
  await page.goto(await command.link());
  await expect(page.getByText("Running VMs10,000")).toBeVisible();

  const times: Record<string, number[]> = {};
  const measure = async (name: string, begin: () => unknown, condition = "true") => {
    const start = performance.now();
    await begin();
    await page.waitForFunction(condition, undefined, { polling: "raf" });
    times[name] = [...(times[name] ?? []), performance.now() - start];
  };
  const status = (text: string) =>
    `document.querySelector(".toolbar [role=status]")?.textContent === "${text}"`;
  const open = () => page.goto(new URL("/ui/vms", page.url()).href, { waitUntil: "commit" });
  for (const name of names.slice(0, ROUNDS)) {
    await measure("peer: blixard ps", () => execFileSync(BLIXARD, ["ps", "-a"], { maxBuffer: 1 << 26 }));
    await measure("opening, until rows can be used", open, `!!document.querySelector("tbody a")`);
    await page.waitForFunction(status("10,000 VMs"));
    await measure("opening, until all are listed", open, status("10,000 VMs"));
    const row = `[...document.querySelectorAll("tbody tr")].find((it) => it.textContent.includes("${name}"))`;
    await measure(
      "a request, until its row has changed",
      () => post(`/${name}:stop`, {}),
      `!${row}.textContent.includes("running")`,
    );
    await measure("peer: such a request alone", () => post(`/${name.replace("vm-00", "vm-01")}:stop`, {}));
    await measure("a filter", () => page.getByLabel("Filter").fill("vm-099"), status("100 VMs"));
  }
  const median = (all: number[] = []) => all.sort((a, b) => a - b)[ROUNDS >> 1] ?? 0;
  for (const [name, all] of Object.entries(times)) {
    const [ms, ratio] = [median(all), median(all) / median(times["peer: blixard ps"])];
    console.log(
      `${name}: ${ms.toFixed(0)} ms (${all[0]?.toFixed(0)} to ${all.at(-1)?.toFixed(0)}), ratio ${ratio.toFixed(2)}`,
    );
  }
  command.process.kill();
});
