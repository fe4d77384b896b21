// The policies of the cluster and of projects.

import { type Action, done, NAME_FIELD, nameOf, versionOf } from "../actions/action";
import { api, at, items, named, tagged, within } from "../api/client";
import { unless, wrongField } from "../api/failure";
import { joined, projects, scope } from "../api/projects";
import { useQuery } from "../api/query";
import { callerIn, may } from "../api/rights";
import type { PolicyView } from "../api/schema";
import { command, option } from "../lib/format";
import { text } from "../lib/values";
import { Output, Page, Section } from "../parts/basics";
import { Actions } from "../parts/dialog";
import type { Field } from "../parts/field";
import { Empty, Loaded } from "../parts/states";

const TEXT: Field = {
  name: "text",
  label: "Policy in Cedar",
  kind: "lines",
  isRequired: true,
  example: 'forbid (principal, action == Action::"vm:exec", resource);',
};

/** Unlike other commands, these mean the whole cluster without `-p`. */
function line(project: string, ...words: string[]): string {
  return command("", option("-p", project), "policy", words);
}

function put(project: string, name: string, policy = "", version: string) {
  const options = { headers: { "if-match": version }, body: { text: policy } };
  return project
    ? api.PUT("/v1/projects/{project}/policies/{name}", { ...at(project, name), ...options })
    : api.PUT("/v1/policies/{name}", { ...named(name), ...options });
}

function create(): Action {
  const initial = scope.value || callerIn()?.rights[0]?.projects?.[0] || "";
  return {
    label: "Add a policy",
    verb: "Add",
    title: "Add a policy",
    right: ["policy:put", initial],
    fields: [
      NAME_FIELD,
      {
        name: "project",
        label: "Project",
        initial,
        offers: projects.value,
        example: "the whole cluster",
        isShort: true,
      },
      TEXT,
    ],
    command: (values) => line(text(values, "project") ?? "", "put", "--name", nameOf(values), "FILE"),
    async submit(values) {
      const added = await put(text(values, "project") ?? "", nameOf(values), values.text, "0").catch(
        unless(412, undefined),
      );
      if (!added) throw wrongField("name", "a policy with this name exists");
      return undefined;
    },
  };
}

function actionsOf(policy: PolicyView): Action[] {
  const [project, name] = [policy.project ?? "", policy.name];
  const read = () =>
    project
      ? api.GET("/v1/projects/{project}/policies/{name}", at(project, name))
      : api.GET("/v1/policies/{name}", named(name));
  const edit: Action = {
    label: "Edit",
    verb: "Save",
    title: `Edit the policy ${name}`,
    right: ["policy:put", project],
    fields: [TEXT],
    load: () => tagged(read()).then(({ value, etag }) => ({ values: { text: value.text }, etag })),
    command: () => line(project, "put", "--name", name, "FILE"),
    submit: (values, { headers }) => done(put(project, name, values.text, headers["if-match"])),
  };
  const remove: Action = {
    label: "Delete",
    title: `Delete the policy ${name}`,
    right: ["policy:delete", project],
    loses: () => `The text of ${name} will be deleted. Its rules will no longer apply.`,
    command: () => line(project, "rm", name),
    load: () => versionOf(read()),
    submit: (_, { headers }) =>
      done(
        project
          ? api.DELETE("/v1/projects/{project}/policies/{name}", { ...at(project, name), headers })
          : api.DELETE("/v1/policies/{name}", { ...named(name), headers }),
      ),
  };
  return [edit, remove];
}

export function Policies() {
  const names = [
    ...(may("policy:read") ? [""] : []),
    ...(scope.value ? [scope.value] : (projects.value ?? [])),
  ];
  const read = async (project: string) => {
    const all = await items(
      project ? api.GET("/v1/projects/{project}/policies", within(project)) : api.GET("/v1/policies"),
    );
    // Each list also has the built-in roles.
    return all.filter((it) => it.changed_at_ms && (it.project ?? "") === project);
  };
  const query = useQuery(`policies ${names}`, () => joined(names, read), { kinds: ["policy"] });
  const section = (it: PolicyView) => (
    <Section
      key={`${it.project}/${it.name}`}
      title={`${it.project || "Cluster"} / ${it.name}`}
      actions={<Actions about={it.name} of={actionsOf(it)} />}
    >
      <Output label={`Text of ${it.name} in ${it.project || "the cluster"}`} text={it.text} />
    </Section>
  );
  return (
    <Page title="Policies" actions={<Actions of={[create()]} isPrimary />}>
      <Loaded query={query}>
        {(all) =>
          all.length ? (
            all.map(section)
          ) : (
            <Empty title="No policies">Without policies, the role of a token decides what it may do.</Empty>
          )
        }
      </Loaded>
    </Page>
  );
}
