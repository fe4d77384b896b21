// The one watch that all views follow. After each new connection they read their lists again.

import { effect, signal } from "@preact/signals";
import { api, jsonLines } from "./client";
import type { Change, ResourceKind, WatchEvent } from "./schema";
import { secret } from "./session";
import { connect } from "./socket";

/** The node sends a line at least every 15 s. */
const SILENCE_MS = 20_000;
const PAUSES_MS = [200, 500, 1000, 2000, 4000];

export const link = signal<"connecting" | "live" | "lost">("connecting");
/** Counts the connections. */
export const epoch = signal(0);

type Listener = (kind: ResourceKind, change: Exclude<Change, string>) => void;
const listeners = new Set<Listener>();

export function onChange(listener: Listener): () => void {
  listeners.add(listener);
  return () => listeners.delete(listener);
}

function announce({ change }: WatchEvent): void {
  if (typeof change === "string") return;
  const named = "gone" in change ? change.gone : "updated" in change ? change.updated : undefined;
  const kind = named?.kind ?? ("vm_gone" in change ? "vm" : Object.keys(change)[0]);
  for (const listener of listeners) listener(kind as ResourceKind, change);
}

/** Follows the watch until the returned function is called. */
function follow(): () => void {
  let failures = 0;
  let timer: ReturnType<typeof setTimeout>;
  let socket: ReturnType<typeof connect>;
  const later = (ms: number, then: () => void) => {
    clearTimeout(timer);
    timer = setTimeout(then, ms);
  };
  const lose = () => {
    socket.close();
    link.value = "lost";
    later(PAUSES_MS[Math.min(failures++, PAUSES_MS.length - 1)] ?? 0, begin);
    // Browsers hide why a handshake has failed. This request ends the session if its token is revoked.
    api.GET("/v1/version").catch(() => {});
  };
  const begin = () => {
    const add = jsonLines(announce);
    later(SILENCE_MS, lose);
    socket = connect("/v1/watch", [["kinds", "all"]], {
      open() {
        failures = 0;
        link.value = "live";
        epoch.value++;
      },
      data(bytes) {
        later(SILENCE_MS, lose);
        add(bytes);
      },
      end: lose,
    });
  };
  link.value = "connecting";
  begin();
  return () => {
    clearTimeout(timer);
    socket.close();
  };
}

export function startWatch(): void {
  effect(() => (secret.value ? follow() : undefined));
}
