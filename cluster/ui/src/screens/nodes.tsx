// The list of nodes, and the moves between them.

import { api, items, pages } from "../api/client";
import { joined, projects } from "../api/projects";
import { type Query, useQuery } from "../api/query";
import { callerIn, may } from "../api/rights";
import type { MoveProgress, MoveView, NodeView } from "../api/schema";
import { bytes, duration, mib } from "../lib/format";
import { href } from "../lib/router";
import { Badge, Meter, Page, Section, Time } from "../parts/basics";
import { Empty } from "../parts/states";
import { QueryTable } from "../parts/table";

/** The nodes. A caller who may not see them gets none, without a refusal in the audit log. */
export function useNodes(): Query<NodeView[]> {
  const sees = may("node:read");
  const read = async () => (sees ? items(api.GET("/v1/nodes")) : []);
  // What its VMs use causes no event of a node. Its role in Raft is not in the replicated state.
  const query = useQuery(`nodes ${sees}`, read, { kinds: ["node", "vm"], everyMs: 3000 });
  return callerIn() ? query : { reload: query.reload };
}

export function NodeState({ node }: { node: NodeView }) {
  if (node.status !== "up") return <Badge tone="bad">{node.status}</Badge>;
  if (node.agent_trouble) return <Badge tone="bad">agent fails</Badge>;
  if (node.draining) return <Badge tone="warn">{node.vms ? "draining" : "drained"}</Badge>;
  return node.cordoned ? <Badge tone="warn">cordoned</Badge> : <Badge tone="good">up</Badge>;
}

function RoomMeter({
  node,
  part,
  label,
}: {
  node: NodeView;
  part: "memory_mib" | "disk_mib";
  label: string;
}) {
  const [used, all] = [node.used?.[part] ?? 0, node.room?.[part] ?? 0];
  return <Meter label={label} used={used} all={all} text={`${mib(used)} of ${mib(all)}`} />;
}

/** What is assigned to the VMs of a node. */
export function NodeMeters({ node }: { node: NodeView }) {
  return (
    <div class="meters">
      <RoomMeter node={node} part="memory_mib" label="Memory" />
      <RoomMeter node={node} part="disk_mib" label="Disk" />
    </div>
  );
}

export function Progress({ of }: { of: MoveProgress }) {
  const used = (of.disk_bytes ?? 0) + (of.memory_bytes ?? 0);
  const all = Math.max(used, (of.disk_total_bytes ?? 0) + (of.memory_total_bytes ?? 0));
  return <Meter isProgress label="Copied" used={used} all={all} text={`${bytes(used)} of ${bytes(all)}`} />;
}

function MoveState({ move }: { move: MoveView }) {
  if (move.phase === "copying") return <Progress of={move.progress} />;
  const tone = move.phase === "done" ? "good" : move.phase === "failed" ? "bad" : "busy";
  return <Badge tone={tone}>{move.phase.replace("_", " ")}</Badge>;
}

/** The recent moves, or those from and to one node. */
export function Moves({ node }: { node?: string }) {
  const names = projects.value ?? [];
  const read = async () => {
    const all = await joined(names, (it) =>
      pages(it, (options) => api.GET("/v1/projects/{project}/moves", options)),
    );
    const wanted = all.filter((move) => !node || move.from === node || move.to === node);
    return wanted.sort((a, b) => b.created_at_ms - a.created_at_ms).slice(0, 50);
  };
  const query = useQuery(`moves ${node} ${names}`, read, { kinds: ["move"] });
  const detail = (move: MoveView) =>
    move.reason ?? (move.pause_us && `paused for ${duration(move.pause_us / 1000)}`);
  return (
    <Section title="Moves">
      <QueryTable
        label="Moves"
        query={query}
        id={(move) => move.id}
        empty={<Empty title="Nothing has moved recently" />}
        columns={[
          { title: "Moved", cell: (move) => `${move.project}/${move.name}` },
          { title: "Way", cell: (move) => `${move.from} → ${move.to}` },
          { title: "State", cell: (move) => <MoveState move={move} /> },
          { title: "Method", kind: "minor", cell: (move) => `${move.method}, by ${move.cause}` },
          { title: "Begun", kind: "minor", cell: (move) => <Time ms={move.created_at_ms} /> },
          { title: "Detail", kind: "text", cell: (move) => detail(move) || "" },
        ]}
      />
    </Section>
  );
}

export function Nodes() {
  return (
    <Page title="Nodes">
      <QueryTable
        label="Nodes"
        query={useNodes()}
        id={(node) => node.id}
        empty={
          <Empty title="You may not see this">Only a token for the whole cluster shows its nodes.</Empty>
        }
        columns={[
          { title: "Name", cell: (node) => <a href={href(["nodes", node.name])}>{node.name}</a> },
          { title: "State", cell: (node) => <NodeState node={node} /> },
          { title: "Role", cell: (node) => node.role },
          { title: "VMs", cell: (node) => node.vms },
          { title: "Assigned", kind: "minor", cell: (node) => <NodeMeters node={node} /> },
          {
            title: "Address",
            kind: "minor",
            cell: (node) => (node.behind_nat ? "Behind NAT" : <code>{node.address}</code>),
          },
          { title: "Version", kind: "minor", cell: (node) => node.version },
        ]}
      />
      <Moves />
    </Page>
  );
}
