// Snapshots of VMs and volumes.

import { ulid } from "ulid";
import { api, at, got, within } from "../api/client";
import { refusal, unless } from "../api/failure";
import type { NamedVolume, VmView, VolumeSource } from "../api/schema";
import { readVm } from "../api/vms";
import { command } from "../lib/format";
import { text } from "../lib/values";
import { hasEnded } from "../lib/vmState";
import { type Action, done } from "./action";

const WAIT_MS = 60_000;

/** Repeats a request that waits for a state until the node no longer says that its time has passed. */
async function until<T>(wait: () => Promise<T>): Promise<T> {
  for (;;) {
    const result = await wait().catch(unless(408, undefined));
    if (result) return result;
  }
}

/** Takes a snapshot, and waits until its data is copied. */
export async function snapshot(project: string, copy_of: VolumeSource, name?: string): Promise<undefined> {
  const body = { id: ulid(), name, copy_of, snapshot: true };
  const { id, labels } = await got(api.POST("/v1/projects/{project}/volumes", { ...within(project), body }));
  const volumes = labels?.["blixard.parts"]?.split(" ").filter(Boolean) ?? [];
  for (const copy of [id, ...volumes.map((volume) => `${volume}@${id}`)]) {
    const params = { ...at(project, copy).params, query: { wait: "exists" as const, timeout_ms: WAIT_MS } };
    const made = await until(() => got(api.GET("/v1/projects/{project}/volumes/{name}", { params })));
    if (made.exists) continue;
    // A failed copy would keep its name and its quota.
    await api.DELETE("/v1/projects/{project}/volumes/{name}", at(project, id));
    throw refusal(`the snapshot cannot be made now: ${made.problem}`);
  }
}

/** Whether a VM writes to volumes. Only the command line restores them together with its disk. */
export function hasParts(vm: VmView): boolean {
  return !!vm.attachments?.mounts?.some((mount) => mount.path !== "/" && !mount.read_only);
}

export function takeSnapshot(vm: VmView): Action {
  return {
    label: "Take a snapshot",
    title: `Take a snapshot of ${vm.name}`,
    right: ["volume:create", vm.project],
    about: `It has the VM's disk${hasParts(vm) ? " and its writable volumes" : ""}, without its memory.`,
    fields: [{ name: "name", label: "Name", example: "the present time" }],
    command: (values) => command(vm.project, "snapshot", vm.name, text(values, "name")),
    submit: (values) => snapshot(vm.project, { vm: vm.id }, text(values, "name")),
  };
}

export function restoreSnapshot(vm: VmView, from: NamedVolume): Action {
  const of = at(vm.project, vm.id);
  return {
    label: "Restore",
    title: `Restore ${from.name}`,
    right: ["volume:restore", vm.project],
    about: "If the VM runs, it is stopped and started again.",
    loses: () =>
      `The disk and the image of ${vm.name} go back to ${new Date(from.created_at_ms).toLocaleString()}. ` +
      "Later changes remain only on a kept disk, until its host deletes that." +
      (from.created_at_ms < vm.created_at_ms ? " The snapshot is of an earlier VM with this name." : "") +
      (vm.phase === "suspended" ? " The VM's saved memory will be lost." : ""),
    command: () => command(vm.project, "restore", "--stop", vm.name, from.name),
    async submit(_, { setStep }) {
      const now = await readVm(vm.project, vm.id);
      const runs = !hasEnded(now);
      if (now.phase === "suspended" && vm.phase !== "suspended") {
        throw refusal("the VM was suspended meanwhile, and would lose its memory", "Open this dialog again.");
      }
      if (runs && now.spec.auto_remove) {
        const advice = command(vm.project, "update", "--keep", vm.name);
        throw refusal("the VM has --rm, so the stop before a restore would remove it", advice);
      }
      if (runs) {
        setStep("Stopping…");
        await api.POST("/v1/projects/{project}/vms/{name}:stop", of);
        const params = { ...of.params, query: { wait: "stopped,failed", timeout_ms: WAIT_MS } };
        await until(() => api.GET("/v1/projects/{project}/vms/{name}", { params }));
      }
      setStep("Restoring…");
      try {
        const options = { ...at(vm.project, from.id), body: { vm: vm.id } };
        return await done(api.POST("/v1/projects/{project}/volumes/{name}:restore", options));
      } finally {
        // After an error, it continues as it was.
        if (runs) await api.POST("/v1/projects/{project}/vms/{name}:start", of);
      }
    },
  };
}

/** Whether a snapshot is complete by itself. That of a VM with volumes has parts with the names VOLUME@ID. */
export function isWhole({ labels, name }: NamedVolume, all: NamedVolume[] = []): boolean {
  const id = name.split("@").at(-1)?.toUpperCase();
  return !labels?.["blixard.parts"] && !all.some((it) => it.id === id);
}

export function removeVolume({ project, name, id, snapshot: isSnapshot }: NamedVolume): Action {
  const kind = isSnapshot ? "snapshot" : "volume";
  return {
    label: "Delete",
    title: `Delete the ${kind} ${name}`,
    right: ["volume:delete", project],
    loses: () => `All data in the ${kind} ${name} will be deleted.`,
    command: () => command(project, kind, "rm", name),
    submit: () => done(api.DELETE("/v1/projects/{project}/volumes/{name}", at(project, id))),
  };
}
