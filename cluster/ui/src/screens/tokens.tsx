// API tokens.

import { type Action, done, NAME_FIELD, nameOf, versionOf } from "../actions/action";
import { api, got, items, named } from "../api/client";
import { unless, wrongField } from "../api/failure";
import { useQuery } from "../api/query";
import { callerIn } from "../api/rights";
import type { Role, TokenView } from "../api/schema";
import { command, option } from "../lib/format";
import { list } from "../lib/values";
import { Badge, Copyable, Note, Page, Time } from "../parts/basics";
import { Actions } from "../parts/dialog";
import { Empty } from "../parts/states";
import { QueryTable } from "../parts/table";

const DAY_MS = 86_400_000;
const ROLES: [Role, string][] = [
  ["viewer", "Viewer: reads everything, also logs"],
  ["user", "User: also runs and changes VMs"],
  ["operator", "Operator: can do everything, unless limited to projects"],
  ["admin", "Admin: also manages a project's policies and reads its audit log"],
];

const CREATE: Action = {
  label: "Create a token",
  verb: "Create",
  title: "Create a token",
  right: ["token:create"],
  fields: [
    NAME_FIELD,
    {
      name: "days",
      label: "Expires",
      api: "ttl_ms",
      initial: "30",
      isShort: true,
      choices: [
        ["1", "In a day"],
        ["30", "In 30 days"],
        ["365", "In a year"],
        ["", "Never"],
      ],
    },
    { name: "role", label: "Role", api: "rights.role", initial: "viewer", choices: ROLES },
    { name: "projects", label: "Projects", api: "rights.projects", example: "all, and the cluster itself" },
  ],
  command: (values) =>
    command(
      "",
      "token",
      "create",
      option("--role", values.role),
      option("--project", list(values, "projects")),
      option("--ttl", values.days ? `${values.days}d` : "never"),
      nameOf(values),
    ),
  async submit(values) {
    const rights = { role: values.role as Role, projects: list(values, "projects") };
    const lifetime = values.days ? { ttl_ms: Number(values.days) * DAY_MS } : { allow_unlimited: true };
    const body = { name: nameOf(values), rights, ...lifetime };
    // Without the condition, the new token would replace one with its name.
    const made = await got(api.POST("/v1/tokens", { body, headers: { "if-match": "0" } })).catch(
      unless(412, undefined),
    );
    if (!made) throw wrongField("name", "a token with this name exists");
    return (
      <Note tone="good" title="Copy the token now. It cannot be shown again.">
        <Copyable label="Token" text={made.token ?? ""} />
      </Note>
    );
  },
};

function revoke({ name }: TokenView): Action {
  const own = callerIn()?.name === name ? " You are signed in with it." : "";
  return {
    label: "Revoke",
    title: `Revoke the token ${name}`,
    right: ["token:delete"],
    loses: () => `Everything that uses the token ${name} will lose its access at once.${own}`,
    command: () => command("", "token", "rm", name),
    load: () => versionOf(api.GET("/v1/tokens/{name}", named(name))),
    submit: (_, { headers }) => done(api.DELETE("/v1/tokens/{name}", { ...named(name), headers })),
  };
}

function expiry({ expires_at_ms: ms, suspended }: TokenView) {
  if (suspended) return <Badge tone="bad">suspended</Badge>;
  return !ms ? "never" : ms < Date.now() ? <Badge tone="bad">expired</Badge> : <Time ms={ms} />;
}

export function Tokens() {
  return (
    <Page title="Tokens" actions={<Actions of={[CREATE]} isPrimary />}>
      <QueryTable
        label="Tokens"
        query={useQuery("tokens", () => items(api.GET("/v1/tokens")), { kinds: ["token"] })}
        id={(it) => it.name}
        empty={
          <Empty title="No tokens">
            People and programs need a token to reach the cluster over the network.
          </Empty>
        }
        columns={[
          { title: "Name", cell: (it) => it.name },
          { title: "Role", cell: (it) => it.rights?.role ?? "operator" },
          {
            title: "Projects",
            kind: "minor",
            cell: (it) => it.rights?.projects?.join(", ") || <span class="faint">all</span>,
          },
          { title: "Last used", kind: "minor", cell: (it) => <Time ms={it.last_used_ms} /> },
          { title: "Expires", kind: "minor", cell: expiry },
          { title: "Actions", kind: "actions", cell: (it) => <Actions about={it.name} of={[revoke(it)]} /> },
        ]}
      />
    </Page>
  );
}
