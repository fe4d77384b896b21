// What the caller may do. The console hides the rest; the node decides each request itself.

import { type Signal, signal } from "@preact/signals";
import { api, got } from "./client";
import type { CallerView } from "./schema";
import { epoch, onChange } from "./watch";

const known = new Map<string, { caller: Signal<CallerView | undefined>; revision: number }>();
const revision = signal(0);

epoch.subscribe((count) => count && revision.value++);
onChange((kind) => kind === "policy" && revision.value++);

/** The caller in a project, or in the cluster. It is `undefined` until the node has answered. */
export function callerIn(project = "", vm = ""): CallerView | undefined {
  const key = `${project}/${vm}`;
  const entry = known.get(key) ?? { caller: signal<CallerView>(), revision: 0 };
  known.set(key, entry);
  if (entry.revision !== revision.value) {
    entry.revision = revision.value;
    const query = { project: project || undefined, vm: vm || undefined };
    got(api.GET("/v1/caller", { params: { query } })).then(
      (caller) => (entry.caller.value = caller),
      () => (entry.revision = 0),
    );
  }
  return entry.caller.value;
}

export function may(action: string, project = "", vm = ""): boolean {
  return callerIn(project, vm)?.actions.includes(action) ?? false;
}
