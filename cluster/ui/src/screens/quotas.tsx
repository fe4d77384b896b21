// What projects use, and what they may use.

import { type Action, done } from "../actions/action";
import { api, got, tagged, within } from "../api/client";
import { useList } from "../api/projects";
import type { Quota, QuotaView } from "../api/schema";
import { command, mib, option } from "../lib/format";
import { sizeMib, sizeText, text, whole } from "../lib/values";
import { Meter, Page } from "../parts/basics";
import { Actions } from "../parts/dialog";
import { Empty } from "../parts/states";
import { type Column, QueryTable } from "../parts/table";

const LIMITS = [
  { name: "vms", label: "VMs" },
  { name: "vcpus", label: "vCPUs" },
  { name: "memory", label: "Memory", api: "memory_mib" },
  { name: "disk", label: "Disks and volumes", api: "disk_mib" },
];

function edit(project: string): Action {
  return {
    label: "Edit",
    verb: "Save",
    title: `Quota of ${project}`,
    right: ["quota:set", project],
    fields: LIMITS.map((limit) => ({ ...limit, example: "no limit", isShort: true })),
    async load() {
      const { value, etag } = await tagged(api.GET("/v1/projects/{project}/quota", within(project)));
      const { vms, vcpus, memory_mib, disk_mib } = value.quota;
      const values = {
        vms: `${vms ?? ""}`,
        vcpus: `${vcpus ?? ""}`,
        memory: sizeText(memory_mib),
        disk: sizeText(disk_mib),
      };
      return { values, etag };
    },
    command: (values) =>
      command(
        project,
        "quota",
        "set",
        LIMITS.flatMap(({ name }) => option(`--${name}`, text(values, name) ?? "none")),
      ),
    submit(values, { headers }) {
      const counts = { vms: whole(values, "vms"), vcpus: whole(values, "vcpus") };
      const body = { ...counts, memory_mib: sizeMib(values, "memory"), disk_mib: sizeMib(values, "disk") };
      return done(api.PUT("/v1/projects/{project}/quota", { ...within(project), headers, body }));
    },
  };
}

function usage(title: string, key: keyof Quota, show: (value: number) => string = String): Column<QuotaView> {
  const cell = ({ used, quota }: QuotaView) => {
    const limit = quota[key];
    return limit == null ? (
      show(used[key])
    ) : (
      <Meter label={show(used[key])} used={used[key]} all={limit} text={`of ${show(limit)}`} />
    );
  };
  return { title, cell, kind: key === "vms" ? undefined : "minor" };
}

export function Quotas() {
  const read = async (project: string) => [
    await got(api.GET("/v1/projects/{project}/quota", within(project))),
  ];
  return (
    <Page title="Quotas">
      <QueryTable
        label="Quotas"
        query={useList("quotas", read, { kinds: ["quota", "vm", "volume"] })}
        id={(it) => it.project}
        empty={<Empty title="No projects" />}
        columns={[
          { title: "Project", cell: (it) => it.project },
          usage("VMs", "vms"),
          usage("vCPUs", "vcpus"),
          usage("Memory", "memory_mib", mib),
          usage("Disks and volumes", "disk_mib", mib),
          {
            title: "Actions",
            kind: "actions",
            cell: (it) => <Actions about={it.project} of={[edit(it.project)]} />,
          },
        ]}
      />
    </Page>
  );
}
