// What the state of a VM means, and the filters of the list.

import type { VmView } from "../api/schema";

export type Tone = "good" | "busy" | "warn" | "bad" | "idle";

export function hasEnded(vm: VmView): boolean {
  return vm.phase === "stopped" || vm.phase === "failed";
}

export function isRunning(vm: VmView): boolean {
  return vm.phase === "running" && !vm.unknown;
}

/** The specification that it runs with, which `spec` replaces at the next start. */
export function presentSpec(vm: VmView): VmView["spec"] {
  return vm.running?.spec ?? vm.spec;
}

/** A snapshot with memory is a fork that was never started. */
export function isSnapshot(vm: VmView): boolean {
  return vm.start === 0 && !!vm.forked_from;
}

function howItEnded(vm: VmView): string {
  const exit = vm.workload;
  if (!exit) return vm.exit && "detail" in vm.exit ? vm.exit.detail : "";
  if ("code" in exit) return `exit code ${exit.code}`;
  return "signal" in exit ? `signal ${exit.signal}` : "its command could not be started";
}

/** Whether its workload has failed, and no user has stopped it since. */
export function hasCrashed(vm: VmView): boolean {
  const isClean = !vm.workload || ("code" in vm.workload && vm.workload.code === 0);
  return vm.phase === "stopped" && vm.desired === "running" && !isClean;
}

export function stateOf(vm: VmView): [string, Tone] {
  if (vm.unknown) return ["unknown", "bad"];
  if (vm.desired === "gone") return ["removing", "busy"];
  if (vm.migration) return ["moving", "busy"];
  if (isSnapshot(vm)) return ["snapshot", "idle"];
  if (vm.phase === "failed") return ["failed", "bad"];
  if (hasCrashed(vm)) return ["crashed", "bad"];
  if (vm.phase === "running") {
    if (vm.desired === "stopped") return ["stopping", "busy"];
    if (vm.health?.state === "unhealthy") return ["unhealthy", "bad"];
    return vm.asleep ? ["asleep", "idle"] : ["running", "good"];
  }
  if (vm.phase === "pending" && !vm.node) return ["pending", "warn"];
  return [vm.phase, ["stopped", "paused", "suspended"].includes(vm.phase) ? "idle" : "busy"];
}

export function reasonOf(vm: VmView): string {
  const check = vm.health?.state === "unhealthy" ? vm.health.output || "its health check fails" : "";
  if (hasCrashed(vm) && vm.reason_code !== "out_of_memory") return howItEnded(vm);
  return vm.reason || check || (hasEnded(vm) ? howItEnded(vm) : "");
}

/** A part of the name. As in `ps`, `*` stands for any text, `^` for the beginning and `$` for the end. */
function fits(name: string, wanted: string): boolean {
  const [, begin, text = "", end] = /^(\^?)(.*?)(\$?)$/.exec(wanted) ?? [];
  const [first = "", ...others] = (
    text.includes("*") ? text : `${begin ? "" : "*"}${text}${end ? "" : "*"}`
  ).split("*");
  const last = others.pop();
  if (last === undefined) return name === first;
  let position = first.length;
  for (const part of others) {
    position = name.indexOf(part, position) + part.length;
    if (position < part.length) return false;
  }
  return name.startsWith(first) && name.endsWith(last) && position <= name.length - last.length;
}

const shortImage = (name: string) => name.replace(/^(docker\.io\/)?(library\/)?|:latest$/g, "");

function hasStatus(vm: VmView, value: string): boolean {
  if (vm.unknown) return value === "unknown";
  const isUnstarted = vm.start === 0 && !vm.forked_from;
  if (["ended", "exited", "dead"].includes(value)) return hasEnded(vm) && !isUnstarted;
  if (value === "created") return vm.phase === "pending" || isUnstarted;
  return [vm.phase, stateOf(vm)[0], vm.asleep && "sleeping"].includes(value);
}

const KEYS = new Map<string, (vm: VmView, value: string) => boolean>([
  ["name", (vm, value) => fits(vm.name, value)],
  ["status", (vm, value) => hasStatus(vm, value.toLowerCase())],
  ["node", (vm, value) => vm.node === value],
  ["image", (vm, value) => shortImage(presentSpec(vm).image) === shortImage(value)],
  ["health", (vm, value) => (vm.health?.state ?? "none") === value],
  ["id", (vm, value) => vm.id.startsWith(value.toUpperCase())],
  [
    "label",
    (vm, value) =>
      Object.entries(vm.spec.labels ?? {}).some(([key, it]) => [key, `${key}=${it}`].includes(value)),
  ],
]);

/**
 * Reads words and the filters of `blixard ps`, such as `web status=running label=tier=front`. Several values of
 * one key mean any of them, but each label must match. Returns a message if a key is unknown.
 */
export function parseFilter(text: string): ((vm: VmView) => boolean) | string {
  const groups = new Map<string | number, ((vm: VmView) => boolean)[]>();
  for (const [index, word] of text
    .split(/[\s,]+/)
    .filter(Boolean)
    .entries()) {
    const [, key, not, value] = /^(\w+)(!?)=(.*)$/.exec(word) ?? [];
    const test = KEYS.get(key ?? "");
    if (key && !test) return `There is no filter "${key}". Use ${[...KEYS.keys()].join(", ")}.`;
    if (key && !value) continue;
    const lower = word.toLowerCase();
    const has = (it?: string | null) => !!it?.toLowerCase().includes(lower);
    const hasWord = (vm: VmView) =>
      has(vm.name) || has(presentSpec(vm).image) || has(vm.node) || !!vm.addresses?.some(has);
    const group = key && key !== "label" && !not ? key : index;
    groups.set(group, [
      ...(groups.get(group) ?? []),
      test ? (vm) => test(vm, value ?? "") !== !!not : hasWord,
    ]);
  }
  const all = [...groups.values()];
  return (vm) => all.every((group) => group.some((test) => test(vm)));
}
