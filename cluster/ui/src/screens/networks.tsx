// The networks of projects.

import { type Action, done, NAME_FIELD, nameOf, projectField, projectOf } from "../actions/action";
import { api, at, pages, within } from "../api/client";
import { useList, usualProject } from "../api/projects";
import type { NetworkView } from "../api/schema";
import { command, option, some } from "../lib/format";
import { text } from "../lib/values";
import { Badge, Page } from "../parts/basics";
import { Actions } from "../parts/dialog";
import { Empty } from "../parts/states";
import { projectColumn, QueryTable } from "../parts/table";

function create(): Action {
  return {
    label: "Create a network",
    verb: "Create",
    title: "Create a network",
    right: ["network:create", usualProject()],
    fields: [
      NAME_FIELD,
      projectField(),
      { name: "subnet", label: "Subnet", example: "a free one" },
      { name: "internal", label: "Its VMs reach only each other", kind: "check" },
    ],
    command: (values) =>
      command(
        projectOf(values),
        "network",
        "create",
        option("--subnet", text(values, "subnet")),
        !!values.internal && "--internal",
        nameOf(values),
      ),
    submit(values) {
      const body = { name: nameOf(values), subnet: text(values, "subnet"), internal: !!values.internal };
      return done(api.POST("/v1/projects/{project}/networks", { ...within(projectOf(values)), body }));
    },
  };
}

function remove({ project, name }: NetworkView): Action {
  return {
    label: "Remove",
    title: `Remove the network ${name}`,
    right: ["network:delete", project],
    loses: () => `The subnets of ${name} and the rules that let other networks reach it will be deleted.`,
    command: () => command(project, "network", "rm", name),
    submit: () => done(api.DELETE("/v1/projects/{project}/networks/{name}", at(project, name))),
  };
}

export function Networks() {
  const read = (project: string) =>
    pages(project, (options) => api.GET("/v1/projects/{project}/networks", options));
  return (
    <Page title="Networks" actions={<Actions of={[create()]} isPrimary />}>
      <QueryTable
        label="Networks"
        query={useList("networks", read, { kinds: ["network", "vm"] })}
        id={(it) => `${it.project}/${it.name}`}
        empty={<Empty title="No networks">A project gets its default network with its first VM.</Empty>}
        columns={[
          { title: "Name", cell: (it) => it.name },
          projectColumn(),
          { title: "Subnets", kind: "minor", cell: (it) => <code>{it.subnets.join(", ")}</code> },
          { title: "VMs", cell: (it) => it.vms },
          {
            title: "Outside",
            cell: (it) => (
              <Badge tone={it.internal ? "idle" : "good"}>{it.internal ? "internal" : "reachable"}</Badge>
            ),
          },
          { title: "Open to", kind: "minor", cell: (it) => some(it.allowed ?? []) },
          { title: "Actions", kind: "actions", cell: (it) => <Actions about={it.name} of={[remove(it)]} /> },
        ]}
      />
    </Page>
  );
}
