// Backups, their restores, and the schedules that make them.

import { ulid } from "ulid";
import { type Action, done, projectField, projectOf } from "../actions/action";
import { api, items, pages, within } from "../api/client";
import { wrongField } from "../api/failure";
import { useList, usualProject } from "../api/projects";
import { useQuery } from "../api/query";
import type { BackupSubject, BackupView, BytesDone } from "../api/schema";
import { bytes, command, option } from "../lib/format";
import { text, type Values } from "../lib/values";
import { Badge, Meter, Page, Section, Time } from "../parts/basics";
import { Actions } from "../parts/dialog";
import { Empty } from "../parts/states";
import { projectColumn, QueryTable, Table } from "../parts/table";

const COPY = {
  name: "as",
  label: "Restore as a copy with this name",
  api: "copy_as",
  example: "the original name",
};
const KINDS = { vm: "vm", volume: "volume", app: "application", project: "project" } as const;

function subjectText({ kind, name }: BackupSubject): string {
  return name ? `${kind === "application" ? "app" : kind}:${name}` : kind;
}

function subjectOf(values: Values): BackupSubject {
  const [, kind = "project", name] =
    /^(?:(vm|volume|app):(.+)|project)$/.exec(text(values, "subject") ?? "") ?? [];
  if (!name && text(values, "subject") !== "project") {
    throw wrongField("subject", "vm:NAME, volume:NAME, app:NAME and project are allowed");
  }
  return { kind: KINDS[kind as keyof typeof KINDS], name };
}

function create(targets: string[]): Action {
  return {
    label: "Back up",
    title: "Create a backup",
    right: ["backup:create", usualProject()],
    fields: [
      {
        name: "subject",
        label: "What",
        initial: "project",
        hint: "vm:NAME, volume:NAME, app:NAME or project",
        isShort: true,
        isRequired: true,
      },
      projectField(),
      {
        name: "target",
        label: "Target",
        choices: [["", "The default one"], ...targets.map((it): [string, string] => [it, it])],
      },
    ],
    command: (values) =>
      command(
        projectOf(values),
        "backup",
        "create",
        option("--target", values.target),
        text(values, "subject"),
      ),
    submit(values) {
      const body = { id: ulid(), subject: subjectOf(values), target: text(values, "target") };
      return done(api.POST("/v1/projects/{project}/backups", { ...within(projectOf(values)), body }));
    },
  };
}

function actionsOf({ project, id, subject, phase, created_at_ms, cluster }: BackupView): Action[] {
  const of = { params: { path: { project, id } } };
  const what = `${cluster ? "another cluster's" : "the"} backup of ${subjectText(subject)}`;
  const restore: Action = {
    label: "Restore",
    title: `Restore ${what}`,
    right: ["backup:restore", project],
    about: "Nothing that exists is replaced: the restore is refused if a name is taken.",
    fields: [
      ...(subject.kind === "vm" || subject.kind === "volume" ? [COPY] : []),
      { name: "salvage", label: "If parts are lost, restore the rest", kind: "check" },
    ],
    command: (values) =>
      command(
        project,
        "backup",
        "restore",
        option("--as", text(values, "as")),
        !!values.salvage && "--salvage",
        id,
      ),
    submit(values) {
      const body = { id: ulid(), backup: id, copy_as: text(values, "as"), salvage: !!values.salvage };
      return done(api.POST("/v1/projects/{project}/backup-restores", { ...within(project), body }));
    },
  };
  const verify: Action = {
    label: "Verify",
    title: `Verify ${what}`,
    right: ["backup:verify", project],
    command: () => command(project, "backup", "verify", id),
    submit: () => done(api.POST("/v1/projects/{project}/backups/{id}:verify", of)),
  };
  const remove: Action = {
    label: "Delete",
    title: `Delete ${what}`,
    right: ["backup:delete", project],
    loses: () =>
      `The data of ${subjectText(subject)} from ${new Date(created_at_ms).toLocaleString()} will be deleted.`,
    command: () => command(project, "backup", "rm", id),
    submit: () => done(api.DELETE("/v1/projects/{project}/backups/{id}", of)),
  };
  return phase === "complete" || phase === "incomplete" ? [restore, verify, remove] : [remove];
}

function State({ phase, progress }: { phase: string; progress: BytesDone }) {
  const { done: used, total } = progress;
  if (phase === "running" || phase === "downloading") {
    return (
      <Meter isProgress label="Copied" used={used} all={total} text={`${bytes(used)} of ${bytes(total)}`} />
    );
  }
  return (
    <Badge tone={phase === "complete" ? "good" : /failed|incomplete|damaged/.test(phase) ? "bad" : "idle"}>
      {phase}
    </Badge>
  );
}

const newestFirst = <T extends { created_at_ms: number }>(all?: T[]) =>
  all?.toSorted((a, b) => b.created_at_ms - a.created_at_ms);

function Restores() {
  const read = (it: string) =>
    pages(it, (options) => api.GET("/v1/projects/{project}/backup-restores", options));
  const rows = newestFirst(useList("restores", read, { kinds: ["backup_restore"] }).data);
  if (!rows?.length) return null;
  return (
    <Section title="Restores">
      <Table
        label="Restores"
        rows={rows}
        id={(it) => it.id}
        empty={null}
        columns={[
          { title: "Of", cell: (it) => subjectText(it.subject) },
          projectColumn(),
          { title: "State", cell: (it) => <State phase={it.phase} progress={it.progress} /> },
          { title: "Begun", kind: "minor", cell: (it) => <Time ms={it.created_at_ms} /> },
          { title: "Detail", kind: "text", cell: (it) => it.problem ?? it.notes?.join(" ") },
        ]}
      />
    </Section>
  );
}

function Schedules() {
  const read = (it: string) => pages(it, (options) => api.GET("/v1/projects/{project}/schedules", options));
  return (
    <Section title="Schedules">
      <QueryTable
        label="Schedules"
        query={useList("schedules", read, { kinds: ["schedule"] })}
        id={(it) => `${it.project}/${it.name}`}
        empty={<Empty title="No schedules" command="blixard schedule create --help" />}
        columns={[
          { title: "Name", cell: (it) => it.name },
          projectColumn(),
          { title: "Makes", cell: (it) => `${it.spec.kind} of ${subjectText(it.spec.subject)}` },
          { title: "Times", kind: "minor", cell: (it) => <code>{it.spec.cron}</code> },
          { title: "Last success", kind: "minor", cell: (it) => <Time ms={it.succeeded_at_ms} /> },
          { title: "Next", kind: "minor", cell: (it) => (it.paused ? "paused" : <Time ms={it.next_ms} />) },
          { title: "Problem", kind: "text", cell: (it) => it.problem ?? it.last_run?.problem },
        ]}
      />
    </Section>
  );
}

export function Backups() {
  const read = (it: string) => pages(it, (options) => api.GET("/v1/projects/{project}/backups", options));
  const query = useList("backups", read, { kinds: ["backup"] });
  const targets = useQuery("targets", () => items(api.GET("/v1/backup-targets")), {
    kinds: ["backup_target"],
  }).data;
  const check = ({ check: it }: BackupView) =>
    it && (it.problem ?? (it.ended_at_ms ? "verified" : "being verified"));
  const empty = targets?.length ? (
    <Empty title="No backups" />
  ) : (
    <Empty title="No target for backups" command="blixard backup target add main /srv/backups">
      Backups go to a folder or an S3 bucket.
    </Empty>
  );
  return (
    <Page
      title="Backups"
      actions={<Actions of={[!!targets?.length && create(targets.map((it) => it.name))]} isPrimary />}
    >
      <QueryTable
        label="Backups"
        query={{ ...query, data: newestFirst(query.data) }}
        id={(it) => it.id}
        empty={empty}
        columns={[
          { title: "Of", cell: (it) => subjectText(it.subject) + (it.cluster ? " (another cluster)" : "") },
          projectColumn(),
          {
            title: "State",
            cell: (it) => <State phase={it.damage ? "damaged" : it.phase} progress={it.progress} />,
          },
          { title: "Made", cell: (it) => <Time ms={it.created_at_ms} /> },
          { title: "Added", kind: "minor", cell: (it) => bytes(it.added_bytes) },
          { title: "Target", kind: "minor", cell: (it) => it.target },
          { title: "Detail", kind: "text", cell: (it) => it.damage ?? it.problem ?? check(it) },
          { title: "Actions", kind: "actions", cell: (it) => <Actions about={it.id} of={actionsOf(it)} /> },
        ]}
      />
      <Restores />
      <Schedules />
    </Page>
  );
}
