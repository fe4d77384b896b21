// A live list of events, newest first.

import { useRef } from "preact/hooks";
import { api, readLines } from "../api/client";
import { useQuery } from "../api/query";
import type { Event } from "../api/schema";
import { href } from "../lib/router";
import type { Tone } from "../lib/vmState";
import { Badge, Time } from "./basics";
import { Empty } from "./states";
import { QueryTable } from "./table";

const TONES: [RegExp, Tone][] = [
  [/fail|down|oom|unhealthy|full|trouble/, "bad"],
  [/^anomaly$|suspected|gap|not-/, "warn"],
  [/^(ready|healthy|up|moved|joined|restored)$/, "good"],
];

interface Props {
  /** Names the selection. */
  name: string;
  project?: string;
  isWanted?(event: Event): boolean;
  /** They are all about one object. */
  isOfOne?: boolean;
  most?: number;
}

function Subject({ event }: { event: Event }) {
  const { subject, project = "", name } = event;
  if (subject === "vm") return <a href={href(["vms", project, name])}>{name}</a>;
  return subject === "node" ? <a href={href(["nodes", name])}>{name}</a> : `${subject} ${name}`;
}

export function Events({ name, project, isWanted, isOfOne, most = 200 }: Props) {
  const key = `events ${name} ${project}`;
  const known = useRef({ key, after: 0, count: 0, rows: [] as (Event & { row: number })[] });
  const read = async () => {
    const old = known.current.key === key ? known.current : { key, after: 0, count: 0, rows: [] };
    const now = { ...old, rows: [...old.rows] };
    const params = { query: { project: project || undefined, after: old.after } };
    await readLines<Event>(api.GET("/v1/events", { params, parseAs: "stream" }), (event) => {
      now.after = event.revision;
      if (isWanted?.(event) ?? true) now.rows.push({ ...event, row: now.count++ });
    });
    known.current = { ...now, rows: now.rows.slice(-most) };
    return known.current.rows.toReversed();
  };
  const query = useQuery(key, read, { kinds: ["vm", "node", "image", "service", "volume"], everyMs: 10_000 });
  const tone = (event: Event) => TONES.find(([pattern]) => pattern.test(event.action))?.[1] ?? "idle";
  return (
    <QueryTable
      label="Events"
      query={query}
      id={(event) => event.row}
      empty={<Empty title="No events" />}
      columns={[
        { title: "When", cell: (event) => <Time ms={event.at_ms} /> },
        !isOfOne && { title: "Subject", cell: (event) => <Subject event={event} /> },
        { title: "Event", cell: (event) => <Badge tone={tone(event)}>{event.action}</Badge> },
        { title: "Node", kind: "minor", cell: (event) => event.node },
        { title: "Reason", kind: "text", cell: (event) => event.reason },
      ]}
    />
  );
}
