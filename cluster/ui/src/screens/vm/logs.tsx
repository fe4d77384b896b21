// The output of a VM as it is written. It is only ever text.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import type { VmView } from "../../api/schema";
import { connect, streamOf } from "../../api/socket";
import { epoch } from "../../api/watch";
import { command, plain, sentence } from "../../lib/format";
import { parameter } from "../../lib/router";
import { hasEnded } from "../../lib/vmState";
import { Copyable, Note, Output } from "../../parts/basics";
import { Search } from "../../parts/search";

const TAIL_LINES = 2000;
const CHARACTERS_MAX = 400_000;
/** Output within this time is drawn together. */
const GATHER_MS = 100;
const RETRY_MS = 3000;

function useLog(vm: VmView): { text?: string; problem?: string } {
  const [log, setLog] = useState<{ text?: string; problem?: string }>({});
  const [attempt, setAttempt] = useState(0);
  const path = streamOf(vm, "logs");
  // Each start and each connection has its own stream.
  useEffect(() => {
    const decoder = new TextDecoder();
    let [text, timer] = ["", 0];
    const show = () => {
      timer = 0;
      setLog({ text: plain(text) });
    };
    const socket = connect(path, Object.entries({ follow: "true", tail: String(TAIL_LINES) }), {
      open: show,
      data(bytes) {
        text = (text + decoder.decode(bytes, { stream: true })).slice(-CHARACTERS_MAX);
        timer ||= window.setTimeout(show, GATHER_MS);
      },
      end({ code, reason }) {
        if (code === 1000) return;
        clearTimeout(timer);
        setLog((old) => ({
          text: plain(text) || old.text,
          problem: reason || "the VM's node does not answer",
        }));
        timer = window.setTimeout(() => setAttempt(attempt + 1), RETRY_MS);
      },
    });
    return () => {
      clearTimeout(timer);
      socket.close();
    };
  }, [path, vm.start, vm.node, vm.started_at_ms, epoch.value, attempt]);
  return log;
}

export function Logs({ vm }: { vm: VmView }) {
  const { text, problem } = useLog(vm);
  const search = parameter("search");
  const place = useRef<HTMLDivElement>(null);
  const follows = useRef(true);
  const lower = search.toLowerCase();
  const shown = search
    ? text
        ?.split("\n")
        .filter((line) => line.toLowerCase().includes(lower))
        .join("\n")
    : text;
  useLayoutEffect(() => {
    const output = place.current?.firstElementChild;
    if (!output) return;
    if (follows.current) output.scrollTop = output.scrollHeight;
    const note = () => {
      follows.current = output.scrollHeight - output.scrollTop - output.clientHeight < 40;
    };
    output.addEventListener("scroll", note);
    return () => output.removeEventListener("scroll", note);
  });
  const nothing = search ? "No line matches." : hasEnded(vm) ? "There is no output." : "No output yet.";
  return (
    <>
      <div class="toolbar">
        <Search name="search" label="Search the output" />
        <Copyable text={command(vm.project, "logs", "-f", "--tail", String(TAIL_LINES), vm.name)} />
      </div>
      {problem && <Note tone="warn" title={`The output is interrupted. ${sentence(problem)}`} />}
      <div ref={place} class="tall">
        <Output label="Output" text={shown === undefined ? "Loading…" : shown || nothing} />
      </div>
    </>
  );
}
