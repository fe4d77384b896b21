// The snapshots of a VM.

import { hasParts, isWhole, removeVolume, restoreSnapshot, takeSnapshot } from "../../actions/snapshots";
import { api, pages } from "../../api/client";
import { useQuery } from "../../api/query";
import type { NamedVolume, VmView } from "../../api/schema";
import { vms } from "../../api/vms";
import { command, mib } from "../../lib/format";
import { isSnapshot } from "../../lib/vmState";
import { Copyable, Section, Time } from "../../parts/basics";
import { Actions } from "../../parts/dialog";
import { Empty } from "../../parts/states";
import { QueryTable, Table } from "../../parts/table";
import { VolumeState } from "../volumes";

function WithMemory({ vm }: { vm: VmView }) {
  const rows = vms.value.filter((it) => isSnapshot(it) && it.forked_from === vm.id);
  if (!rows.length) return null;
  return (
    <Section title="Snapshots with memory">
      <Table
        label="Snapshots with memory"
        rows={rows}
        id={(it) => it.id}
        empty={null}
        columns={[
          { title: "Name", cell: (it) => it.name },
          { title: "Taken", cell: (it) => <Time ms={it.created_at_ms} /> },
          {
            title: "Restore",
            cell: (it) => <Copyable text={command(vm.project, "restore", "--stop", vm.name, it.name)} />,
          },
        ]}
      />
    </Section>
  );
}

export function Snapshots({ vm }: { vm: VmView }) {
  const isOwn = ({ snapshot, copy_of }: NamedVolume) =>
    snapshot && copy_of && "vm" in copy_of && copy_of.vm === vm.name;
  const read = async () => {
    const all = await pages(vm.project, (options) => api.GET("/v1/projects/{project}/volumes", options));
    return all.filter(isOwn).sort((a, b) => b.created_at_ms - a.created_at_ms);
  };
  const query = useQuery(`snapshots ${vm.name}`, read, { kinds: ["volume"] });
  const actions = (it: NamedVolume) =>
    isWhole(it) && !hasParts(vm) ? (
      <Actions about={it.name} of={[it.exists && restoreSnapshot(vm, it), removeVolume(it)]} />
    ) : (
      <>
        <Copyable text={command(vm.project, "restore", "--stop", vm.name, it.name)} />
        <Actions about={it.name} of={[removeVolume(it)]} />
      </>
    );
  return (
    <>
      <Section title="Snapshots" actions={<Actions of={[takeSnapshot(vm)]} isPrimary />}>
        <QueryTable
          label="Snapshots"
          query={query}
          id={(it) => it.id}
          empty={
            <Empty title="No snapshots">
              A snapshot keeps the disk and the volumes as they are now, so that you can go back.
            </Empty>
          }
          columns={[
            { title: "Name", cell: (it) => it.name },
            { title: "State", kind: "minor", cell: (it) => <VolumeState volume={it} /> },
            { title: "Size", kind: "minor", cell: (it) => mib(it.size_mib) },
            { title: "Taken", cell: (it) => <Time ms={it.created_at_ms} /> },
            { title: "Actions", kind: "actions", cell: actions },
          ]}
        />
      </Section>
      <WithMemory vm={vm} />
    </>
  );
}
