// A shell in a VM, or its serial console.

import { FitAddon } from "@xterm/addon-fit";
import { Terminal as Xterm } from "@xterm/xterm";
import { useEffect, useRef, useState } from "preact/hooks";
import { may } from "../../api/rights";
import type { VmView } from "../../api/schema";
import { Channel, connect, streamOf } from "../../api/socket";
import { command, sentence } from "../../lib/format";
import { Copyable } from "../../parts/basics";
import { Empty } from "../../parts/states";

type Kind = "exec" | "console";
const SHELL = ["sh", "-c", "if command -v bash >/dev/null; then exec bash; else exec sh; fi"];

/** Connects a terminal in `place`, and returns the function that ends it. */
function attach(
  place: HTMLElement,
  path: string,
  kind: Kind,
  setStatus: (text: string) => void,
  leave: () => void,
) {
  const terminal = new Xterm({
    fontFamily: getComputedStyle(place).fontFamily,
    fontSize: 13,
    cursorBlink: true,
    scrollback: 5000,
    minimumContrastRatio: 4.5,
    theme: { background: "#0a0e10", foreground: "#dde3e6" },
    // The guest is not trusted, so its links do nothing.
    linkHandler: { activate() {} },
  });
  const fit = new FitAddon();
  terminal.loadAddon(fit);
  terminal.open(place);
  fit.fit();
  // The terminal takes the Tab key, so a keyboard needs another way out.
  terminal.attachCustomKeyEventHandler((event) => {
    if (event.key === "Escape" && event.shiftKey) leave();
    return event.key !== "Escape" || !event.shiftKey;
  });
  const size = { columns: String(terminal.cols), rows: String(terminal.rows) };
  const settings = Object.entries({ stdin: "true", tty: "true", ...size });
  const query =
    kind === "exec" ? [...SHELL.map((word): [string, string] => ["command", word]), ...settings] : [];
  const socket = connect(path, query, {
    open() {
      setStatus("Connected. Shift+Escape leaves the terminal.");
      terminal.focus();
    },
    data: (bytes) => terminal.write(bytes),
    end({ reason }, status) {
      const code = status?.exit_code;
      const why =
        code == null
          ? status?.error || reason || "the connection has ended"
          : `it has ended with code ${code}`;
      setStatus(`Disconnected. ${sentence(why)}`);
    },
  });
  terminal.onData((text) => socket.send(Channel.input, text));
  terminal.onResize(({ cols, rows }) => socket.send(Channel.resize, JSON.stringify({ columns: cols, rows })));
  const observer = new ResizeObserver(() => fit.fit());
  observer.observe(place);
  return () => {
    observer.disconnect();
    socket.close();
    terminal.dispose();
  };
}

export function Terminal({ vm }: { vm: VmView }) {
  // A session begins with a click. Otherwise any page could start one by linking here.
  const [session, setSession] = useState<{ kind: Kind; path: string }>();
  const [status, setStatus] = useState("");
  const place = useRef<HTMLDivElement>(null);
  const first = useRef<HTMLButtonElement>(null);
  useEffect(() => {
    if (!session || !place.current) return;
    setStatus("Connecting…");
    return attach(place.current, session.path, session.kind, setStatus, () => first.current?.focus());
  }, [session]);
  const begin = (kind: Kind) => () => setSession({ kind, path: streamOf(vm, kind) });
  if (!session && vm.phase !== "running")
    return <Empty title={`A terminal needs a running VM. This one is ${vm.phase}.`} />;
  const words = session?.kind === "console" ? ["console", vm.name] : ["exec", "-it", vm.name, "sh"];
  return (
    <>
      <div class="toolbar">
        <button ref={first} type="button" class={session ? undefined : "primary"} onClick={begin("exec")}>
          Open a shell
        </button>
        {may("vm:console", vm.project, vm.id) && (
          <button type="button" onClick={begin("console")}>
            Serial console
          </button>
        )}
        <span class="faint" role="status">
          {status}
        </span>
        <Copyable text={command(vm.project, words)} />
      </div>
      <div class="screen tall">
        {session ? (
          <div ref={place} />
        ) : (
          <p>The shell runs beside the workload, and ends when you leave this tab.</p>
        )}
      </div>
    </>
  );
}
