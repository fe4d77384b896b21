// What a drain does with the VMs and volumes of a node.

import type { DrainedVm, DrainStatus } from "../api/schema";
import { some } from "./format";

export type Drained = DrainedVm & { title: string };

export function drained(status: DrainStatus): Drained[] {
  return [
    ...status.vms.map((vm) => ({ ...vm, title: vm.vm ?? "a VM of others" })),
    ...status.volumes.map((it) => ({ ...it, keeps_disk: true, title: `volume ${it.volume ?? "of others"}` })),
  ];
}

export function lossOf(status: DrainStatus): string | false {
  const emptied = drained(status).filter((it) => !it.keeps_disk && it.target);
  return (
    emptied.length > 0 && `These VMs will start with empty disks: ${some(emptied.map((it) => it.title))}.`
  );
}
