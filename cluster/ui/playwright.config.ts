// `tests/console.sh` and `bench/console.sh` start the clusters that these tests need.

import { execFileSync } from "node:child_process";
import { defineConfig } from "@playwright/test";

export default defineConfig({
  testDir: "tests",
  testMatch: process.env.BENCH ? "*.bench.ts" : "*.spec.ts",
  outputDir: "../../target/console",
  reporter: "list",
  // The tests share one cluster, whose guests are emulated.
  workers: 1,
  timeout: 600_000,
  expect: { timeout: 60_000 },
  use: {
    actionTimeout: 60_000,
    viewport: { width: 1360, height: 900 },
    screenshot: "only-on-failure",
    // The cluster's own authority has signed the certificates of its nodes.
    ignoreHTTPSErrors: true,
    launchOptions: {
      executablePath: execFileSync("sh", ["-c", "command -v chromium"], { encoding: "utf8" }).trim(),
      args: ["--disable-gpu", "--no-proxy-server"],
    },
  },
});
