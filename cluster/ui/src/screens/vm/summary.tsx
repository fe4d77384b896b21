// The first tab of a VM: why it has its state, its settings, its graphs, and the steps of its start.

import { join } from "shlex";
import { useAnomalies } from "../../api/anomalies";
import { useQuery } from "../../api/query";
import { may } from "../../api/rights";
import type { Timing, VmView } from "../../api/schema";
import { readVm } from "../../api/vms";
import { duration, mib, sentence } from "../../lib/format";
import { ofAnomaly, ofVm } from "../../lib/problems";
import { href } from "../../lib/router";
import { presentSpec, reasonOf } from "../../lib/vmState";
import { Facts, Note, Section, Time } from "../../parts/basics";
import { Graphs } from "../../parts/graphs";
import { Empty, Loaded } from "../../parts/states";
import { ProblemCard } from "../overview";
import { portsText } from "../vms";

const STEPS: Record<string, string | undefined> = {
  blobs: "Fetch the image",
  volume: "Prepare the disk",
  folders: "Prepare the folders",
  snapshot: "Take a snapshot of its parent",
  nic: "Connect the network",
  cgroup: "Set the limits",
  queue: "Wait for other starts",
  template: "Open the template",
  spare: "Take a spare VMM",
  launch: "Launch the VMM",
};

function steps({ request_us, applied_us, planned_us, steps = [], boot }: Timing) {
  const all = [
    ["Commit the request", request_us, applied_us],
    ["Plan the host", applied_us, planned_us],
    ...steps.map(([name, begin, end]) => [STEPS[name] ?? name, begin, end] as const),
    ["Set up the VM", boot?.process_start_us, boot?.vcpu_start_us],
    ["Run the kernel", boot?.vcpu_start_us, boot?.init_start_us],
    ["Start the workload", boot?.init_start_us, boot?.guest_ready_us],
  ] as const;
  return all.flatMap(([name, begin, end]) => (begin && end && begin <= end ? { name, begin, end } : []));
}

function Start({ timing }: { timing?: Timing | null }) {
  const all = steps(timing ?? {}).sort((a, b) => a.begin - b.begin);
  if (!all.length) return <Empty title="No times are known for its last start" />;
  const [first, last] = [Math.min(...all.map((it) => it.begin)), Math.max(...all.map((it) => it.end))];
  const percent = (us: number) => `${(us / (last - first || 1)) * 100}%`;
  return (
    <ol class="card steps">
      {[...all, { name: "Whole start", begin: first, end: last }].map(({ name, begin, end }) => (
        <li key={`${name} ${begin}`}>
          <span>{name}</span>
          <div class="track">
            <div class="good" style={{ marginLeft: percent(begin - first), width: percent(end - begin) }} />
          </div>
          <span>{duration((end - begin) / 1000)}</span>
        </li>
      ))}
    </ol>
  );
}

function Settings({ vm }: { vm: VmView }) {
  const { spec, attachments } = vm;
  const present = presentSpec(vm);
  const code = (all: string[] | undefined) => all?.length && <code>{all.join("\n")}</code>;
  const restart =
    spec.restart?.when === "never" && spec.restart.after_boot ? "after_boot" : spec.restart?.when;
  const facts: Parameters<typeof Facts>[0]["facts"] = [
    ["Image", present.image],
    ["Node", vm.node && may("node:read") ? <a href={href(["nodes", vm.node])}>{vm.node}</a> : vm.node],
    ["Size", `${present.vcpus} vCPU, ${mib(present.memory_mib ?? 0)} of memory`],
    ["Disk", `${mib(spec.disk_mib ?? 0)}${spec.default_sizes?.disk_mib ? ", grows by itself" : ""}`],
    ["Started", vm.started_at_ms && <Time ms={vm.started_at_ms} />],
    ["Ended", vm.ended_at_ms && <Time ms={vm.ended_at_ms} />],
    ["Restart", restart?.replace("_", " ")],
    ["Health", vm.health?.state],
    ["Addresses", code(vm.addresses)],
    ["Ports", attachments?.ports?.length && <code>{portsText(attachments.ports)}</code>],
    [
      "Volumes",
      code(attachments?.mounts?.map((it) => `${it.volume}:${it.path}${it.read_only ? ":ro" : ""}`)),
    ],
    ["Secrets", code(attachments?.secrets?.map((it) => it.name))],
    ["Command", spec.command?.length && <code>{join(spec.command)}</code>],
    ["Labels", code(Object.entries(spec.labels ?? {}).map(([key, value]) => `${key}=${value}`))],
    ["Id", code([vm.id])],
  ];
  return <Facts facts={facts.map(([name, value]) => [name, value || undefined])} />;
}

export function Summary({ vm }: { vm: VmView }) {
  const read = () => readVm(vm.project, vm.id);
  const detail = useQuery(`timing ${vm.start} ${vm.phase}`, read, { everyMs: 5000 });
  const anomalies = useAnomalies();
  const problems = [
    ...(anomalies.data ?? []).filter((it) => it.vm?.id === vm.id).map(ofAnomaly),
    ...ofVm(vm),
  ];
  const reason = reasonOf(vm);
  return (
    <>
      {problems.length > 0 ? (
        <ul class="problems">
          {problems.map((it) => (
            <ProblemCard key={it.title} problem={it} isLinked={false} />
          ))}
        </ul>
      ) : (
        reason && <Note tone="idle" title={sentence(reason)} />
      )}
      {vm.migration && (
        <Note tone="busy" title={`It is moving to ${vm.migration.to}: ${vm.migration.phase}.`} />
      )}
      {!!vm.next_start?.length && (
        <Note tone="warn" title={`These changes apply at its next start: ${vm.next_start.join(", ")}.`} />
      )}
      <Settings vm={vm} />
      <Section title="Usage">
        <Graphs of={{ project: vm.project, vm: vm.id }} />
      </Section>
      <Section title="Steps of its start">
        <Loaded query={detail}>{(view) => <Start timing={view.timing} />}</Loaded>
      </Section>
    </>
  );
}
