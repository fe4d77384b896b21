// The files of a guest, through the program that its init has for `blixard cp`.
//
// Paths are in that program's form, in which `%FF` is a byte that is not UTF-8, and `%25` a percent sign.

import { createTar } from "nanotar";
import { refusal } from "./failure";
import type { VmView } from "./schema";
import { Channel, connect, streamOf } from "./socket";

/** A browser holds a whole file in memory. */
export const BYTES_MAX = 256 << 20;
const UNKNOWN_VERB = 127;

export interface Entry {
  kind: string;
  bytes: number;
  changedMs: number;
  /** Its mode in octal, its user and its group, separated by colons. */
  access: string;
  name: string;
}

export function tooLarge(): Error {
  return refusal(`the console copies at most ${BYTES_MAX >> 20} MiB`, "Use blixard cp.");
}

function run(vm: VmView, verb: string, path: string, input?: Uint8Array): Promise<Blob> {
  const command = ["blixard-copy", ...verb.split(" "), path].map((word): [string, string] => [
    "command",
    word,
  ]);
  const query = [...command, ...Object.entries({ user: "0", workdir: "/", stdin: String(!!input) })];
  const output: Uint8Array<ArrayBuffer>[] = [];
  let [size, errors] = [0, ""];
  return new Promise((resolve, reject) => {
    const socket = connect(streamOf(vm, "exec"), query, {
      open() {
        if (!input) return;
        socket.send(Channel.input, input);
        socket.send(Channel.close, new Uint8Array([Channel.input]));
      },
      data(bytes, channel) {
        if (channel === Channel.errors) errors = (errors + new TextDecoder().decode(bytes)).slice(0, 2000);
        else output.push(bytes);
        size += bytes.length;
        if (size <= BYTES_MAX) return;
        socket.close();
        reject(tooLarge());
      },
      end(event, status) {
        if (status?.exit_code === 0) resolve(new Blob(output));
        else if (status?.exit_code === UNKNOWN_VERB) {
          const advice = "Restart the VM, or use blixard cp.";
          reject(
            refusal("this VM needs a restart to show its files, because it runs with an older init", advice),
          );
        } else reject(refusal(status?.error || errors.trim() || event.reason || "the guest does not answer"));
      },
    });
  });
}

export async function listFolder(vm: VmView, path: string): Promise<{ entries: Entry[]; hasMore: boolean }> {
  const lines = (await (await run(vm, "list", path)).text()).split("\n");
  const entries = lines.flatMap((line) => {
    const [, kind, bytes, seconds, access = "", name] = /^(\w) (\d+) (-?\d+) (\S+) (.+)$/s.exec(line) ?? [];
    return kind && name
      ? { kind, bytes: Number(bytes), changedMs: Number(seconds) * 1000, access, name }
      : [];
  });
  entries.sort((a, b) => +(b.kind === "d") - +(a.kind === "d") || a.name.localeCompare(b.name));
  return { entries, hasMore: lines.includes("+") };
}

/** A file as it is, or a folder as a tar. */
export function download(vm: VmView, path: string, isFolder: boolean): Promise<Blob> {
  return run(vm, isFolder ? "send" : "read", isFolder ? `${path}/.` : path);
}

/** `access` is that of an `Entry`. */
export async function upload(vm: VmView, folder: string, file: File, access = "644:0:0"): Promise<void> {
  if (file.size > BYTES_MAX) throw tooLarge();
  const [mode, uid, gid] = access.split(":");
  const attrs = { mode, uid: Number(uid), gid: Number(gid), mtime: file.lastModified };
  const tar = createTar([{ name: "file", data: new Uint8Array(await file.arrayBuffer()), attrs }]);
  await run(vm, "receive -a", `${folder}/${file.name.replaceAll("%", "%25")}`, tar);
}

/** A path or a name as people read it. */
export function shown(path: string): string {
  return path.replace(/%([0-9A-F]{2})/g, (_, byte) => (byte === "25" ? "%" : "\uFFFD"));
}
