// The first view: problems, totals, and the hosts with their VMs.

import { useAnomalies } from "../api/anomalies";
import { api, got, pages } from "../api/client";
import { scope, useList } from "../api/projects";
import { useQuery } from "../api/query";
import { may } from "../api/rights";
import type { NodeView, VmView } from "../api/schema";
import { vmsInScope, vmsLoad } from "../api/vms";
import { count, mib, sentence } from "../lib/format";
import * as problems from "../lib/problems";
import { href } from "../lib/router";
import { isRunning, presentSpec, stateOf } from "../lib/vmState";
import { Copyable, Note, Page, Section } from "../parts/basics";
import { Events } from "../parts/events";
import { Empty, Loading } from "../parts/states";
import { NodeMeters, NodeState, useNodes } from "./nodes";
import { RunLink } from "./vms";

const PROBLEMS_MAX = 8;
const TILES_MAX = 120;
const HOSTS_MAX = 48;
const TONES = ["bad", "warn", "busy", "good", "idle"];

/** `undefined` until all that could have a problem has been read. */
function useProblems(nodes: NodeView[] | undefined): problems.Problem[] | undefined {
  const seesCluster = may("cluster:read");
  const readCluster = async () => {
    if (!seesCluster) return [];
    const status = await got(api.GET("/v1/cluster"));
    return [...problems.ofCluster(status), ...problems.ofRecoveryKey(status)];
  };
  const cluster = useQuery(`cluster ${seesCluster}`, readCluster, {
    kinds: ["node", "cluster"],
    everyMs: 5000,
  });
  const anomalies = useAnomalies();
  const volumes = useList(
    "volumes",
    (it) => pages(it, (options) => api.GET("/v1/projects/{project}/volumes", options)),
    { kinds: ["volume"] },
  );
  const jobs = useList(
    "jobs",
    (it) => pages(it, (options) => api.GET("/v1/projects/{project}/jobs", options)),
    { kinds: ["job"] },
  );
  const queries = [cluster, anomalies, volumes, jobs];
  const found = (anomalies.data ?? []).filter(
    (it) => !scope.value || !it.vm || it.vm.project === scope.value,
  );
  const looping = new Set(found.filter((it) => it.kind === "restart_loop").map((it) => it.vm?.id));
  const all = [
    ...(cluster.data ?? []),
    ...(nodes ?? []).flatMap(problems.ofNode),
    ...found.map(problems.ofAnomaly),
    ...vmsInScope().flatMap((vm) => (looping.has(vm.id) ? [] : problems.ofVm(vm))),
    ...(volumes.data ?? []).flatMap(problems.ofVolume),
    ...(jobs.data ?? []).flatMap(problems.ofJob),
    ...problems.ofFailures([vmsLoad.value, ...queries.map((it) => it.error)]),
  ];
  const isRead = nodes && vmsLoad.value !== "loading" && queries.every((it) => it.data || it.error);
  return all.length || isRead ? all.sort((a, b) => TONES.indexOf(a.tone) - TONES.indexOf(b.tone)) : undefined;
}

export function ProblemCard({ problem, isLinked = true }: { problem: problems.Problem; isLinked?: boolean }) {
  return (
    <li class={`problem card ${problem.tone}`}>
      <div>
        <strong>{isLinked ? <a href={href(problem.place)}>{problem.title}</a> : problem.title}</strong>
        <p>
          {problem.reason && sentence(problem.reason)} <span class="faint">{problem.remedy}</span>
        </p>
      </div>
      <Copyable text={problem.command} />
    </li>
  );
}

function Problems({ all }: { all?: problems.Problem[] }) {
  if (!all) return <Loading />;
  if (!all.length) return <Note tone="good" title="No problems" />;
  const list = (some: problems.Problem[]) => (
    <ul class="problems">
      {some.map((it) => (
        <ProblemCard key={`${it.place} ${it.title}`} problem={it} />
      ))}
    </ul>
  );
  return (
    <>
      {list(all.slice(0, PROBLEMS_MAX))}
      {all.length > PROBLEMS_MAX && (
        <details>
          <summary>{count(all.length - PROBLEMS_MAX, "more problem")}</summary>
          {list(all.slice(PROBLEMS_MAX, 200))}
        </details>
      )}
    </>
  );
}

function Host({ name, node, vms }: { name: string; node?: NodeView; vms: VmView[] }) {
  const tiles = TONES.flatMap((tone) => vms.filter((vm) => stateOf(vm)[1] === tone)).slice(0, TILES_MAX);
  return (
    <article class="card host">
      <div class="row">
        <h3>{node ? <a href={href(["nodes", name])}>{name}</a> : name}</h3>
        {node && <NodeState node={node} />}
        <a class="end" href={href(["vms"], { filter: `node=${name}` })}>
          {count(vms.length, "VM")}
        </a>
      </div>
      {node && <NodeMeters node={node} />}
      <div class="tiles">
        {tiles.map((vm) => {
          const [state, tone] = stateOf(vm);
          return (
            <a
              key={vm.id}
              class={tone}
              href={href(["vms", vm.project, vm.name])}
              title={`${vm.name}: ${state}`}
              tabIndex={-1}
            >
              {vms.length <= 24 ? vm.name : <span class="unseen">{vm.name}</span>}
            </a>
          );
        })}
      </div>
    </article>
  );
}

export function Overview() {
  const { data: nodes, error } = useNodes();
  const found = useProblems(nodes ?? (error && []));
  const vms = vmsInScope();
  const hosts = new Map<string, VmView[]>(nodes?.map((node) => [node.name, []]));
  for (const vm of vms) if (vm.node) (hosts.get(vm.node) ?? hosts.set(vm.node, []).get(vm.node))?.push(vm);
  const running = vms.filter(isRunning);
  const sum = (part: (vm: VmView) => number | undefined) =>
    running.reduce((all, vm) => all + (part(vm) ?? 0), 0);
  const totals = [
    ["Running VMs", running.length.toLocaleString("en"), `of ${vms.length.toLocaleString("en")}`],
    ...(nodes?.length
      ? [["Nodes up", `${nodes.filter((it) => it.status === "up").length}`, `of ${nodes.length}`]]
      : []),
    ["vCPUs", sum((vm) => presentSpec(vm).vcpus).toLocaleString("en"), "assigned"],
    ["Memory", mib(sum((vm) => presentSpec(vm).memory_mib)), "assigned"],
  ];
  return (
    <Page title="Overview" actions={<RunLink />}>
      <Section title={found?.length ? count(found.length, "problem") : "Problems"}>
        <Problems all={found} />
      </Section>
      <dl class="totals">
        {totals.map(([title, value, rest]) => (
          <div key={title} class="card">
            <dt>{title}</dt>
            <dd>
              {value} <span class="faint">{rest}</span>
            </dd>
          </div>
        ))}
      </dl>
      <Section
        title="Hosts"
        actions={hosts.size > HOSTS_MAX && <a href={href(["nodes"])}>All {hosts.size}</a>}
      >
        <div class="grid">
          {[...hosts].slice(0, HOSTS_MAX).map(([name, own]) => (
            <Host key={name} name={name} node={nodes?.find((it) => it.name === name)} vms={own} />
          ))}
        </div>
        {!hosts.size && found && <Empty title="No host runs a VM of yours" />}
      </Section>
      <Section title="Recent events" actions={<a href={href(["events"])}>All events</a>}>
        <Events name="recent" project={scope.value} most={6} />
      </Section>
    </Page>
  );
}
