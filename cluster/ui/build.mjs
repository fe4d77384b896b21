// Builds the console into `dist`, or into the folder that the argument names.

import { cpSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { gzipSync } from "node:zlib";
import { build } from "esbuild";

const GZIPPED_BYTES_MAX = 300_000;
const folder = process.argv[2] ?? "dist";

const { metafile } = await build({
  entryPoints: { app: "src/main.tsx" },
  outdir: folder,
  bundle: true,
  minify: true,
  format: "esm",
  target: ["chrome123", "firefox120", "safari17.5"],
  legalComments: "none",
  metafile: true,
});
cpSync("public", folder, { recursive: true });

const packages = Object.keys(metafile.inputs).flatMap(
  (path) => /^node_modules\/((?:@[^/]+\/)?[^/]+)/.exec(path)?.[1] ?? [],
);
const licences = [...new Set(packages)].sort().map((name) => {
  const file = readdirSync(`node_modules/${name}`).find((it) => /^licen[cs]e/i.test(it));
  if (!file) throw new Error(`${name} has no licence file`);
  return `${name}\n\n${readFileSync(`node_modules/${name}/${file}`, "utf8").trim()}\n`;
});
writeFileSync(`${folder}/licences.txt`, licences.join(`\n${"-".repeat(80)}\n\n`));

const bytes = readdirSync(folder).reduce(
  (sum, it) => sum + gzipSync(readFileSync(`${folder}/${it}`)).length,
  0,
);
console.log(`${Math.round(bytes / 1000)} kB gzipped`);
if (bytes > GZIPPED_BYTES_MAX) throw new Error(`the limit is ${GZIPPED_BYTES_MAX / 1000} kB`);
