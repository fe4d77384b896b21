// Volumes, their snapshots, and the disks that hosts keep without a VM.

import { ulid } from "ulid";
import { type Action, done, NAME_FIELD, nameOf, projectField, projectOf } from "../actions/action";
import { isWhole, removeVolume, snapshot } from "../actions/snapshots";
import { api, at, items, pages, within } from "../api/client";
import { useList, usualProject } from "../api/projects";
import type { NamedVolume } from "../api/schema";
import { bytes, command, mib, option, some } from "../lib/format";
import { sizeMib, sizeText, text } from "../lib/values";
import { Badge, Copyable, Page, Section, Time } from "../parts/basics";
import { Actions } from "../parts/dialog";
import { Empty } from "../parts/states";
import { projectColumn, QueryTable } from "../parts/table";

const SIZE = { name: "size", label: "Size", api: "size_mib" };

function create(): Action {
  return {
    label: "Create a volume",
    verb: "Create",
    title: "Create a volume",
    right: ["volume:create", usualProject()],
    fields: [NAME_FIELD, projectField(), { ...SIZE, example: "such as 10G" }],
    command: (values) =>
      command(projectOf(values), "volume", "create", option("--size", text(values, "size")), nameOf(values)),
    submit(values) {
      const body = { id: ulid(), name: nameOf(values), size_mib: sizeMib(values, "size") };
      return done(api.POST("/v1/projects/{project}/volumes", { ...within(projectOf(values)), body }));
    },
  };
}

function actionsOf(volume: NamedVolume, all?: NamedVolume[]): (Action | false)[] {
  const { project, name, id } = volume;
  if (volume.snapshot) return [isWhole(volume, all) && removeVolume(volume)];
  const take: Action = {
    label: "Snapshot",
    verb: "Take a snapshot",
    title: `Take a snapshot of ${name}`,
    right: ["volume:create", project],
    fields: [{ name: "name", label: "Name", example: "the present time" }],
    command: (values) => command(project, "volume", "snapshot", name, text(values, "name")),
    submit: (values) => snapshot(project, { volume: id }, text(values, "name")),
  };
  const grow: Action = {
    label: "Grow",
    title: `Grow ${name}`,
    right: ["volume:grow", project],
    fields: [{ ...SIZE, initial: sizeText(volume.size_mib), isRequired: true }],
    command: (values) => command(project, "volume", "grow", name, text(values, "size") ?? "SIZE"),
    submit(values) {
      const body = { size_mib: sizeMib(values, "size") ?? 0 };
      return done(api.POST("/v1/projects/{project}/volumes/{name}:grow", { ...at(project, id), body }));
    },
  };
  return [volume.exists && take, grow, removeVolume(volume)];
}

export function VolumeState({ volume }: { volume: NamedVolume }) {
  if (volume.problem) return <Badge tone="bad">{volume.problem}</Badge>;
  if (volume.moving) return <Badge tone="busy">moving</Badge>;
  if (volume.snapshot)
    return <Badge tone={volume.exists ? "idle" : "busy"}>{volume.exists ? "snapshot" : "copying"}</Badge>;
  return volume.used_by?.some((it) => it.active) ? (
    <Badge tone="good">in use</Badge>
  ) : (
    <Badge tone="idle">free</Badge>
  );
}

/** The hosts list them, and one that did not answer causes no event when it is back. */
function KeptDisks() {
  const read = (project: string) => items(api.GET("/v1/projects/{project}/kept-disks", within(project)));
  return (
    <Section title="Kept disks">
      <QueryTable
        label="Kept disks"
        query={useList("kept", read, { kinds: ["kept_disk", "vm"], everyMs: 15_000 })}
        id={(it) => `${it.node} ${it.id}`}
        empty={
          <Empty title="No kept disks">
            A disk that may be the only copy of its data stays here until you remove it.
          </Empty>
        }
        columns={[
          { title: "Of", cell: (it) => it.vm_name },
          { title: "Node", kind: "minor", cell: (it) => it.node },
          { title: "Size", cell: (it) => bytes(it.size_bytes) },
          { title: "Kept", kind: "minor", cell: (it) => <Time ms={it.kept_at_ms} /> },
          { title: "Why", kind: "text", cell: (it) => it.reason },
          {
            title: "Get it back",
            kind: "minor",
            cell: (it) => <Copyable text={command(it.project ?? "", "volume", "adopt", it.id)} />,
          },
        ]}
      />
    </Section>
  );
}

export function Volumes() {
  const read = (project: string) =>
    pages(project, (options) => api.GET("/v1/projects/{project}/volumes", options));
  const query = useList("volumes", read, { kinds: ["volume", "vm"] });
  return (
    <Page title="Volumes" actions={<Actions of={[create()]} isPrimary />}>
      <QueryTable
        label="Volumes"
        query={query}
        id={(it) => it.id}
        empty={
          <Empty title="No volumes" command="blixard run -d -v data:/data redis">
            A volume keeps its data when its VMs are removed.
          </Empty>
        }
        columns={[
          { title: "Name", cell: (it) => it.name },
          projectColumn(),
          { title: "State", kind: "minor", cell: (it) => <VolumeState volume={it} /> },
          { title: "Size", cell: (it) => mib(it.size_mib) },
          { title: "Place", kind: "minor", cell: (it) => it.storage ?? it.node },
          {
            title: "Used by",
            kind: "minor",
            cell: (it) => some(it.used_by?.map((user) => user.vm) ?? [], 3),
          },
          { title: "Backed up", kind: "minor", cell: (it) => <Time ms={it.backed_up_at_ms} /> },
          {
            title: "Actions",
            kind: "actions",
            cell: (it) => <Actions about={it.name} of={actionsOf(it, query.data)} />,
          },
        ]}
      />
      <KeptDisks />
    </Page>
  );
}
