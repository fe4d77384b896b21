// Services, and the VMs behind them.

import { type Action, done, NAME_FIELD, nameOf, projectField, projectOf, versionOf } from "../actions/action";
import { api, at, pages, within } from "../api/client";
import { useList, usualProject } from "../api/projects";
import type { ServiceView } from "../api/schema";
import { command, option, some } from "../lib/format";
import { lines, list, pairs, pairsText, ports } from "../lib/values";
import { Badge, Page } from "../parts/basics";
import { Actions } from "../parts/dialog";
import { Empty } from "../parts/states";
import { projectColumn, QueryTable } from "../parts/table";
import { portsText } from "./vms";

function create(): Action {
  return {
    label: "Create a service",
    verb: "Create",
    title: "Create a service",
    right: ["service:create", usualProject()],
    fields: [
      NAME_FIELD,
      projectField(),
      {
        name: "selector",
        label: "Labels of its VMs",
        api: "spec.selector",
        kind: "lines",
        example: "app=web",
        isRequired: true,
      },
      { name: "ports", label: "Published ports", api: "spec.ports", example: "8080:80" },
    ],
    command: (values) =>
      command(
        projectOf(values),
        "service",
        "create",
        option("--selector", lines(values, "selector")),
        option("--publish", list(values, "ports")),
        nameOf(values),
      ),
    submit(values) {
      const body = {
        name: nameOf(values),
        spec: { selector: pairs(values, "selector"), ports: ports(values, "ports") },
      };
      return done(api.POST("/v1/projects/{project}/services", { ...within(projectOf(values)), body }));
    },
  };
}

function remove({ project, name }: ServiceView): Action {
  return {
    label: "Remove",
    title: `Remove the service ${name}`,
    right: ["service:delete", project],
    loses: () => `The name, the addresses and the ports of ${name} will be given up. Its VMs keep running.`,
    command: () => command(project, "service", "rm", name),
    load: () => versionOf(api.GET("/v1/projects/{project}/services/{name}", at(project, name))),
    submit: (_, { headers }) =>
      done(api.DELETE("/v1/projects/{project}/services/{name}", { ...at(project, name), headers })),
  };
}

function Serving({ service: { backends } }: { service: ServiceView }) {
  const serving = backends.filter((it) => it.state === "serving").length;
  return (
    <span
      title={some(
        backends.map((it) => `${it.vm}: ${it.state}`),
        30,
      )}
    >
      <Badge tone={!serving ? "bad" : serving < backends.length ? "warn" : "good"}>
        {serving} of {backends.length}
      </Badge>
    </span>
  );
}

export function Services() {
  const read = (project: string) =>
    pages(project, (options) => api.GET("/v1/projects/{project}/services", options));
  return (
    <Page title="Services" actions={<Actions of={[create()]} isPrimary />}>
      <QueryTable
        label="Services"
        query={useList("services", read, { kinds: ["service"] })}
        id={(it) => it.id}
        empty={
          <Empty title="No services">
            A service gives the healthy VMs with a label one name, address and port.
          </Empty>
        }
        columns={[
          { title: "Name", cell: (it) => it.name },
          projectColumn(),
          { title: "Serving", cell: (it) => <Serving service={it} /> },
          {
            title: "Labels of its VMs",
            kind: "minor",
            cell: (it) => <code>{pairsText(it.spec.selector)}</code>,
          },
          { title: "Address", kind: "minor", cell: (it) => <code>{it.addresses[0]}</code> },
          { title: "Ports", kind: "minor", cell: (it) => <code>{portsText(it.spec.ports)}</code> },
          { title: "Actions", kind: "actions", cell: (it) => <Actions about={it.name} of={[remove(it)]} /> },
        ]}
      />
    </Page>
  );
}
