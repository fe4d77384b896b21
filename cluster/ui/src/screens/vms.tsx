// The list of VMs, with filters and actions on several of them.

import { useState } from "preact/hooks";
import * as actions from "../actions/vms";
import { usualProject } from "../api/projects";
import { may } from "../api/rights";
import type { Port, VmView } from "../api/schema";
import { reloadVms, vmsInScope, vmsLoad } from "../api/vms";
import { count, mib } from "../lib/format";
import { href, parameter } from "../lib/router";
import { parseFilter, presentSpec, reasonOf, stateOf } from "../lib/vmState";
import { Badge, Page, Time } from "../parts/basics";
import { Actions } from "../parts/dialog";
import { Search } from "../parts/search";
import { Empty, ErrorNote, Loading } from "../parts/states";
import { type Column, projectColumn, Table } from "../parts/table";

export function RunLink() {
  return (
    may("vm:create", usualProject()) && (
      <a class="button primary" href={href(["run"])}>
        Run a VM
      </a>
    )
  );
}

export function VmState({ vm }: { vm: VmView }) {
  const [state, tone] = stateOf(vm);
  return (
    <span title={reasonOf(vm)}>
      <Badge tone={tone}>{state}</Badge>
    </span>
  );
}

export function portsText(ports: Port[] = []): string {
  const one = ({ address, host, vm, count = 1, protocol }: Port) => {
    const range = (first = 0) => (count > 1 ? `${first}-${first + count - 1}` : first);
    return `${address ? `${address}:` : ""}${range(host)}→${range(vm)}${protocol === "udp" ? "/udp" : ""}`;
  };
  return ports.map(one).join(", ");
}

export function vmColumns(): (Column<VmView> | false)[] {
  return [
    { title: "Name", cell: (vm) => <a href={href(["vms", vm.project, vm.name])}>{vm.name}</a> },
    { title: "State", cell: (vm) => <VmState vm={vm} /> },
    projectColumn(),
    { title: "Image", kind: "minor", cell: (vm) => presentSpec(vm).image },
    { title: "Node", cell: (vm) => vm.node },
    {
      title: "Size",
      kind: "minor",
      cell: (vm) => `${presentSpec(vm).vcpus} × ${mib(presentSpec(vm).memory_mib ?? 0)}`,
    },
    { title: "Address", kind: "minor", cell: (vm) => <code>{vm.addresses?.[0]}</code> },
    { title: "Ports", kind: "minor", cell: (vm) => <code>{portsText(vm.attachments?.ports)}</code> },
    { title: "Created", kind: "minor", cell: (vm) => <Time ms={vm.created_at_ms} /> },
  ];
}

export function Vms() {
  const [ids, setIds] = useState(new Set<string>());
  const [filter, load, all] = [parameter("filter"), vmsLoad.value, vmsInScope()];
  const test = parseFilter(filter);
  const rows = typeof test === "string" ? [] : all.filter(test);
  // A VM that the filter hides is never part of an action.
  const chosen = ids.size ? rows.filter((vm) => ids.has(vm.id)) : [];
  const toggle = (id: string) =>
    setIds(new Set(ids.has(id) ? [...ids].filter((it) => it !== id) : [...ids, id]));
  const choice: Column<VmView> = {
    title: "Selected",
    kind: "check",
    head: (
      <label>
        <span class="unseen">Select all</span>
        <input
          type="checkbox"
          checked={chosen.length === rows.length}
          indeterminate={chosen.length > 0 && chosen.length < rows.length}
          onChange={() => setIds(new Set(chosen.length ? [] : rows.map((vm) => vm.id)))}
        />
      </label>
    ),
    cell: (vm) => (
      <label>
        <input
          type="checkbox"
          aria-label={`Select ${vm.name}`}
          checked={ids.has(vm.id)}
          onChange={() => toggle(vm.id)}
        />
      </label>
    ),
  };
  const empty = () => {
    if (typeof test === "string") return <Empty title="This filter cannot be used">{test}</Empty>;
    if (load !== "complete") return load === "loading" && <Loading />;
    if (all.length) return <Empty title="No VM matches this filter" />;
    return (
      <Empty title="No VMs yet" command="blixard run -d --name web -p 8080:80 nginx">
        A VM has its own kernel, and starts from any container image.
      </Empty>
    );
  };
  return (
    <Page title="VMs" actions={<RunLink />}>
      <div class="toolbar">
        <Search name="filter" label="Filter" example="web status=running node=a label=tier=front" />
        <span class="faint" role="status">
          {chosen.length > 0 && `${chosen.length.toLocaleString("en")} of `}
          {count(rows.length, "VM")}
          {load === "loading" && " so far"}
        </span>
        <div class="row end">
          <Actions
            of={[actions.start, actions.stop, actions.restart, actions.remove].map((it) => it(chosen))}
          />
        </div>
      </div>
      {typeof load !== "string" && <ErrorNote error={load} retry={reloadVms} />}
      <Table label="VMs" rows={rows} id={(vm) => vm.id} columns={[choice, ...vmColumns()]} empty={empty()} />
    </Page>
  );
}
