// WebSockets of the API. The first byte of each message is its channel.

import type { ExecStatus, VmView } from "./schema";
import { secret } from "./session";

export const Channel = { input: 0, output: 1, errors: 2, status: 3, resize: 4, close: 255 } as const;
/** The node takes up to 256 KiB in a message. */
const PIECE_BYTES = 128 << 10;

interface Handlers {
  open?(): void;
  data(bytes: Uint8Array<ArrayBuffer>, channel: number): void;
  /** Not called after `close`. `status` is that of a command which has ended. */
  end(event: CloseEvent, status?: ExecStatus): void;
}

interface Socket {
  send(channel: number, data: Uint8Array | string): void;
  close(): void;
}

export function connect(path: string, query: [string, string][], handlers: Handlers): Socket {
  const url = `${location.origin.replace(/^http/, "ws")}${path}?${new URLSearchParams(query)}`;
  const socket = new WebSocket(url, ["blixard.v1", `bearer.${secret.peek()}`]);
  let status: ExecStatus | undefined;
  socket.binaryType = "arraybuffer";
  socket.onopen = () => handlers.open?.();
  socket.onclose = (event) => handlers.end(event, status);
  socket.onmessage = ({ data }: MessageEvent<ArrayBuffer>) => {
    const [channel, bytes] = [new DataView(data).getUint8(0), new Uint8Array(data, 1)];
    if (channel === Channel.status) status = JSON.parse(new TextDecoder().decode(bytes));
    else handlers.data(bytes, channel);
  };
  return {
    send(channel, data) {
      const bytes = typeof data === "string" ? new TextEncoder().encode(data) : data;
      for (let from = 0; from < bytes.length && socket.readyState === WebSocket.OPEN; from += PIECE_BYTES) {
        const piece = bytes.subarray(from, from + PIECE_BYTES);
        const message = new Uint8Array(piece.length + 1).fill(channel, 0, 1);
        message.set(piece, 1);
        socket.send(message);
      }
    },
    close() {
      socket.onopen = socket.onclose = socket.onmessage = null;
      socket.close();
    },
  };
}

/** The path of a stream of a VM. It has the id, because another VM may get the name. */
export function streamOf(vm: VmView, verb: "exec" | "console" | "logs"): string {
  return `/v1/projects/${encodeURIComponent(vm.project)}/vms/${vm.id}:${verb}`;
}
