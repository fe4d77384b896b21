// One node: its graphs, its VMs, and its drain.

import { type Action, done } from "../actions/action";
import { useAnomalies } from "../api/anomalies";
import { api, got, named, tagged } from "../api/client";
import { useQuery } from "../api/query";
import type { DrainStatus, NodePolicy, NodeView } from "../api/schema";
import { vms } from "../api/vms";
import { type Drained, drained, lossOf } from "../lib/drain";
import { bytes, command, option, sentence } from "../lib/format";
import { ofAnomaly, ofNode } from "../lib/problems";
import { href } from "../lib/router";
import { sizeMib, sizeText, whole } from "../lib/values";
import { Badge, Facts, Page, Section } from "../parts/basics";
import { Actions } from "../parts/dialog";
import { Graphs } from "../parts/graphs";
import { Empty, Loaded } from "../parts/states";
import { Table } from "../parts/table";
import { Moves, NodeMeters, NodeState, Progress, useNodes } from "./nodes";
import { ProblemCard } from "./overview";
import { vmColumns } from "./vms";

function Fate({ of }: { of: Drained }) {
  if (of.progress) return <Progress of={of.progress} />;
  if (!of.target) return <Badge tone="warn">{of.waits ? "waits" : "stays"}</Badge>;
  if (!of.keeps_disk) return <Badge tone="bad">gets an empty disk</Badge>;
  return (
    <Badge tone="good">
      {of.method === "live" ? "moves live" : of.method === "restart" ? "restarts" : "moves"}
    </Badge>
  );
}

function DrainTable({ status }: { status: DrainStatus }) {
  const rows = drained(status).map((row, index) => ({ ...row, index }));
  const why = (it: Drained) => it.reason ?? it.last_failure ?? it.method_reason;
  return (
    <Table
      label="Drain"
      rows={rows}
      id={(it) => it.index}
      empty={<Empty title="Nothing is left on this node" />}
      columns={[
        { title: "Leaves", cell: (it) => it.title },
        { title: "How", cell: (it) => <Fate of={it} /> },
        { title: "To", cell: (it) => it.target },
        { title: "Data", kind: "minor", cell: (it) => !!it.size_bytes && bytes(it.size_bytes) },
        rows.some(why) && {
          title: "Why",
          kind: "text",
          cell: (it) => sentence(why(it) ?? "").replace(/^\.$/, ""),
        },
      ]}
    />
  );
}

const readDrain = (name: string) => got(api.GET("/v1/nodes/{name}/drain-status", named(name)));

function drain(name: string): Action {
  const action: Action = {
    label: "Drain",
    title: `Drain ${name}`,
    right: ["node:drain"],
    about: "The node gets no new VMs, and its VMs and volumes move to other nodes.",
    async load() {
      const status = await readDrain(name);
      action.preview = <DrainTable status={status} />;
      action.loses = () => lossOf(status);
      return { values: {} };
    },
    command: () => command("", "node", "drain", name),
    submit: () => done(api.POST("/v1/nodes/{name}:drain", { ...named(name), body: {} })),
  };
  return action;
}

function cordon({ name, cordoned }: NodeView): Action {
  const [label, verb] = cordoned ? (["Uncordon", "uncordon"] as const) : (["Cordon", "cordon"] as const);
  return {
    label,
    title: `${label} ${name}`,
    right: [`node:${verb}`],
    about: cordoned
      ? "The node gets new VMs again, and a drain ends."
      : "The node gets no new VMs. Its VMs stay.",
    command: () => command("", "node", verb, name),
    submit: () => done(api.POST(`/v1/nodes/{name}:${verb}`, named(name))),
  };
}

function settings(name: string): Action {
  let policy: NodePolicy = {};
  const percent = (part: string, label: string) => ({
    name: part,
    label,
    api: `${part}_percent`,
    isShort: true,
    isRequired: true,
  });
  return {
    label: "Settings",
    verb: "Save",
    title: `Settings of ${name}`,
    right: ["node:configure"],
    fields: [
      percent("cpu", "vCPUs per 100 processors"),
      percent("memory", "Memory of VMs, in % of the host's"),
      percent("disk", "Disks of VMs, in % of the host's"),
      {
        name: "reserve",
        label: "Memory reserved for the host",
        api: "reserve_memory_mib",
        isShort: true,
        isRequired: true,
      },
      { name: "slow", label: "Drain it when its disks or starts become much slower", kind: "check" },
    ],
    async load() {
      const { value, etag } = await tagged(api.GET("/v1/nodes/{name}/policy", named(name)));
      policy = value;
      const parts = {
        cpu: `${value.cpu_percent}`,
        memory: `${value.memory_percent}`,
        disk: `${value.disk_percent}`,
      };
      return {
        values: {
          ...parts,
          reserve: sizeText(value.reserve_memory_mib),
          slow: value.drain_when_slow ? "true" : "",
        },
        etag,
      };
    },
    command(values, before) {
      const changed = (field: string) => values[field] !== before[field] && values[field];
      const parts = ["cpu", "memory", "disk"].flatMap((part) =>
        option(`--overcommit-${part}`, changed(part)),
      );
      const slow = values.slow !== before.slow && `--drain-when-slow=${!!values.slow}`;
      return command("", "node", "set", parts, option("--reserve-memory", changed("reserve")), slow, name);
    },
    submit(values, { headers }) {
      const body = {
        ...policy,
        cpu_percent: whole(values, "cpu"),
        memory_percent: whole(values, "memory"),
        disk_percent: whole(values, "disk"),
        reserve_memory_mib: sizeMib(values, "reserve"),
        drain_when_slow: !!values.slow,
      };
      return done(api.PUT("/v1/nodes/{name}/policy", { ...named(name), headers, body }));
    },
  };
}

function Draining({ name }: { name: string }) {
  const query = useQuery(`drain ${name}`, () => readDrain(name), { kinds: ["vm", "volume", "move", "node"] });
  return (
    <Section title="Drain">
      <Loaded query={query}>{(status) => <DrainTable status={status} />}</Loaded>
    </Section>
  );
}

function Details({ node }: { node: NodeView }) {
  const anomalies = useAnomalies();
  const own = (anomalies.data ?? []).filter((it) => it.node === node.name && !it.vm);
  const labels = Object.entries(node.labels).map(([key, value]) => `${key}=${value}`);
  return (
    <>
      <ul class="problems">
        {[...ofNode(node), ...own.map(ofAnomaly)].map((it) => (
          <ProblemCard key={it.title} problem={it} isLinked={false} />
        ))}
      </ul>
      <Facts
        facts={[
          ["Role", node.role],
          ["Address", node.behind_nat ? "Behind NAT" : node.address && <code>{node.address}</code>],
          ["Version", `${node.version}, feature level ${node.feature_level}`],
          ["Labels", labels.length > 0 && <code>{labels.join("\n")}</code>],
          ["Assigned", <NodeMeters key="meters" node={node} />],
        ]}
      />
      {node.draining && <Draining name={node.name} />}
      <Section title="Usage">
        <Graphs of={{ node: node.name }} />
      </Section>
      <Moves node={node.name} />
      <Section title="VMs">
        <Table
          label="VMs"
          rows={vms.value.filter((vm) => vm.node === node.name)}
          id={(vm) => vm.id}
          columns={vmColumns()}
          empty={<Empty title="No VMs are on this node" />}
        />
      </Section>
    </>
  );
}

export function Node({ name }: { name: string }) {
  const query = useNodes();
  const node = query.data?.find((it) => it.name === name);
  const actions = node && <Actions of={[!node.draining && drain(name), cordon(node), settings(name)]} />;
  return (
    <Page
      title={name}
      above={<a href={href(["nodes"])}>Nodes</a>}
      beside={node && <NodeState node={node} />}
      actions={actions}
    >
      <Loaded query={query}>
        {() =>
          node ? <Details node={node} /> : <Empty title="Not found">You see no node with this name.</Empty>
        }
      </Loaded>
    </Page>
  );
}
