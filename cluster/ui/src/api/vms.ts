// All VMs that the caller may read: listed once for each connection, and then changed by the watch.

import { batch, effect, signal } from "@preact/signals";
import { api, at, got, pages } from "./client";
import { asFailure, type Failure, unless } from "./failure";
import { joined, projects, scope } from "./projects";
import type { VmView } from "./schema";
import { epoch, onChange } from "./watch";

/** Changes within this time are drawn together. */
const GATHER_MS = 30;

/** In the order of projects and names. */
export const vms = signal<VmView[]>([]);
export const vmsLoad = signal<"loading" | "complete" | Failure>("loading");

const known = new Map<string, VmView>();
/** The VMs that the watch has reported during the listing. Their entries in a page may be older. */
let changed: Set<string> | undefined;
let timer: ReturnType<typeof setTimeout> | undefined;

function compare(a: VmView, b: VmView): number {
  const [one, other] = a.project === b.project ? [a.name, b.name] : [a.project, b.project];
  return one < other ? -1 : one > other ? 1 : 0;
}

function publish(): void {
  clearTimeout(timer);
  timer = undefined;
  vms.value = [...known.values()].sort(compare);
}

function publishSoon(): void {
  timer ??= setTimeout(publish, GATHER_MS);
}

export async function reloadVms(): Promise<void> {
  const [mine, listed] = [new Set<string>(), new Set<string>()];
  changed = mine;
  const add = (page: unknown[]) => {
    if (changed !== mine) throw new Error("a newer listing has begun");
    for (const vm of page as VmView[]) {
      listed.add(vm.id);
      if (!mine.has(vm.id)) known.set(vm.id, vm);
    }
    publishSoon();
  };
  const list = (project: string) =>
    pages(project, (options) => api.GET("/v1/projects/{project}/vms", options), add).catch(unless(403, []));
  // The chosen project comes first.
  const names = [...(projects.peek() ?? [])].sort((a, b) => +(b === scope.peek()) - +(a === scope.peek()));
  const result = await joined(names, list).then(() => "complete" as const, asFailure);
  if (changed !== mine) return;
  changed = undefined;
  if (result === "complete") {
    for (const id of known.keys()) if (!listed.has(id) && !mine.has(id)) known.delete(id);
  }
  batch(() => {
    vmsLoad.value = result;
    publish();
  });
}

effect(() => void (epoch.value && projects.value && reloadVms()));
onChange((kind, change) => {
  if (kind === "policy") reloadVms();
  if ("vm" in change) {
    known.set(change.vm.id, change.vm);
    changed?.add(change.vm.id);
  } else if ("vm_gone" in change) {
    known.delete(change.vm_gone.id);
    changed?.add(change.vm_gone.id);
  }
  if (kind === "vm") publishSoon();
});

/** The VMs of the chosen project. */
export function vmsInScope(): VmView[] {
  const project = scope.value;
  return project ? vms.value.filter((vm) => vm.project === project) : vms.value;
}

/** openapi-fetch types the tuples of `timing` as arrays, so this file casts them back. */
export function readVm(project: string, name: string): Promise<VmView> {
  return got(api.GET("/v1/projects/{project}/vms/{name}", at(project, name))) as Promise<VmView>;
}
