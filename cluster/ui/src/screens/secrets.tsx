// Secrets. The API never gives their values back.

import { type Action, done, NAME_FIELD, nameOf, projectField, projectOf, versionOf } from "../actions/action";
import { api, at, pages } from "../api/client";
import { unless, wrongField } from "../api/failure";
import { useList, usualProject } from "../api/projects";
import type { SecretView } from "../api/schema";
import { command } from "../lib/format";
import { Page, Time } from "../parts/basics";
import { Actions } from "../parts/dialog";
import type { Field } from "../parts/field";
import { Empty } from "../parts/states";
import { projectColumn, QueryTable } from "../parts/table";

const VALUE: Field = {
  name: "value",
  label: "Value",
  kind: "lines",
  isRequired: true,
  hint: "It cannot be shown again.",
};

function put(project: string, name: string, value = "", version: string) {
  const headers = { "content-type": "application/octet-stream", "if-match": version };
  const options = { ...at(project, name), headers, body: value, bodySerializer: (text: string) => text };
  return api.PUT("/v1/projects/{project}/secrets/{name}", options);
}

function create(): Action {
  return {
    label: "Add a secret",
    verb: "Add",
    title: "Add a secret",
    right: ["secret:set", usualProject()],
    fields: [NAME_FIELD, projectField(), VALUE],
    command: (values) => command(projectOf(values), "secret", "set", nameOf(values)),
    async submit(values) {
      const added = await put(projectOf(values), nameOf(values), values.value, "0").catch(
        unless(412, undefined),
      );
      if (!added) throw wrongField("name", "a secret with this name exists");
      return undefined;
    },
  };
}

function actionsOf({ project, name }: SecretView): Action[] {
  const replace: Action = {
    label: "Replace",
    title: `Replace the secret ${name}`,
    right: ["secret:set", project],
    fields: [VALUE],
    load: () => versionOf(api.GET("/v1/projects/{project}/secrets/{name}", at(project, name))),
    loses: () => `The present value of ${name} will be lost.`,
    command: () => command(project, "secret", "set", name),
    submit: (values, { headers }) => done(put(project, name, values.value, headers["if-match"])),
  };
  const remove: Action = {
    label: "Delete",
    title: `Delete the secret ${name}`,
    right: ["secret:delete", project],
    loses: () => `The value of ${name} will be deleted.`,
    command: () => command(project, "secret", "rm", name),
    load: () => versionOf(api.GET("/v1/projects/{project}/secrets/{name}", at(project, name))),
    submit: (_, { headers }) =>
      done(api.DELETE("/v1/projects/{project}/secrets/{name}", { ...at(project, name), headers })),
  };
  return [replace, remove];
}

export function Secrets() {
  const read = (project: string) =>
    pages(project, (options) => api.GET("/v1/projects/{project}/secrets", options));
  return (
    <Page title="Secrets" actions={<Actions of={[create()]} isPrimary />}>
      <QueryTable
        label="Secrets"
        query={useList("secrets", read, { kinds: ["secret"] })}
        id={(it) => `${it.project}/${it.name}`}
        empty={<Empty title="No secrets">Only the workloads of the VMs that get a secret can read it.</Empty>}
        columns={[
          { title: "Name", cell: (it) => it.name },
          projectColumn(),
          { title: "VMs", cell: (it) => it.vms },
          { title: "Changed", kind: "minor", cell: (it) => <Time ms={it.updated_at_ms} /> },
          { title: "Problem", kind: "minor", cell: (it) => it.problem },
          { title: "Actions", kind: "actions", cell: (it) => <Actions about={it.name} of={actionsOf(it)} /> },
        ]}
      />
    </Page>
  );
}
