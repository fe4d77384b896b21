// Data that is read again when the watch reports a change of its kind.

import { useEffect, useRef, useState } from "preact/hooks";
import { asFailure, type Failure } from "./failure";
import type { ResourceKind } from "./schema";
import { epoch, onChange } from "./watch";

/** Least time between two readings. */
const PAUSE_MS = 150;

export interface Query<T> {
  data?: T;
  error?: Failure;
  reload(): void;
}

export interface Refresh {
  kinds?: ResourceKind[];
  /** For what is measured, or is outside the replicated state. */
  everyMs?: number;
}

const reloads = new Set<() => void>();

/** Reads all data of the page again, after a change that the watch may not report. */
export function reloadAll(): void {
  for (const reload of reloads) reload();
}

/** Returns a function that runs `work` soon. Calls during a run or its pause cause one more run. */
export function coalesced(work: () => Promise<void>): () => Promise<void> {
  let [isRunning, isWanted] = [false, false];
  return async () => {
    isWanted = true;
    if (isRunning) return;
    isRunning = true;
    while (isWanted) {
      isWanted = false;
      const begin = performance.now();
      await work();
      // A slow list leaves the node at least half of its time.
      await new Promise((resolve) => setTimeout(resolve, Math.max(PAUSE_MS, performance.now() - begin)));
    }
    isRunning = false;
  };
}

/** `key` names what `read` returns. The data of an earlier key is never shown. */
export function useQuery<T>(key: string, read: () => Promise<T>, { kinds, everyMs }: Refresh = {}): Query<T> {
  const [state, setState] = useState<{ key: string; data?: T; error?: Failure }>();
  const latest = useRef({ read, kinds, reload: () => {} });
  Object.assign(latest.current, { read, kinds });
  const connection = epoch.value;

  // A new connection may have missed changes.
  useEffect(() => {
    let isOver = false;
    const reload = coalesced(async () => {
      try {
        const data = isOver ? undefined : await latest.current.read();
        if (!isOver) setState({ key, data });
      } catch (thrown) {
        const error = asFailure(thrown);
        // Old data is better than none while the node cannot be reached.
        const keeps = error.status === 0 || error.status >= 500;
        if (!isOver)
          setState((old) => ({ key, error, data: keeps && old?.key === key ? old.data : undefined }));
      }
    });
    latest.current.reload = reload;
    reloads.add(reload);
    const stop = onChange((kind) => latest.current.kinds?.includes(kind) && reload());
    reload();
    return () => {
      isOver = true;
      reloads.delete(reload);
      stop();
    };
  }, [key, connection]);

  useEffect(() => {
    if (!everyMs) return;
    const timer = setInterval(() => document.hidden || latest.current.reload(), everyMs);
    return () => clearInterval(timer);
  }, [everyMs]);

  return { ...(state?.key === key && state), reload: () => latest.current.reload() };
}
