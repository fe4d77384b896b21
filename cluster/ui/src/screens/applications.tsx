// Applications, and their rollouts.

import { api, at, got, items, within } from "../api/client";
import { useList } from "../api/projects";
import { useQuery } from "../api/query";
import type { Application as Details, RolloutView, StepView, VmView } from "../api/schema";
import { vms } from "../api/vms";
import { command, sentence } from "../lib/format";
import { href } from "../lib/router";
import { isRunning } from "../lib/vmState";
import { Badge, Copyable, Meter, Note, Page, Section, Time } from "../parts/basics";
import { Empty, Loaded } from "../parts/states";
import { projectColumn, QueryTable, Table } from "../parts/table";
import { vmColumns } from "./vms";

function vmsOf({ project, name }: { project: string; name: string }): VmView[] {
  return vms.value.filter((vm) => vm.project === project && vm.spec.labels?.["blixard.app"] === name);
}

function Completeness({ complete }: { complete: boolean }) {
  return complete ? <Badge tone="good">applied</Badge> : <Badge tone="warn">not complete</Badge>;
}

export function Applications() {
  const read = (project: string) => items(api.GET("/v1/projects/{project}/applications", within(project)));
  const running = (all: VmView[]) => `${all.filter(isRunning).length} of ${all.length}`;
  return (
    <Page title="Applications">
      <QueryTable
        label="Applications"
        query={useList("applications", read, { kinds: ["application"] })}
        id={(it) => `${it.project}/${it.name}`}
        empty={
          <Empty title="No applications" command="blixard compose up -d">
            An application is what a compose file or an application file describes.
          </Empty>
        }
        columns={[
          {
            title: "Name",
            cell: (it) => <a href={href(["applications", it.project, it.name])}>{it.name}</a>,
          },
          projectColumn(),
          { title: "Newest revision", cell: (it) => <Completeness complete={it.complete} /> },
          { title: "Running VMs", cell: (it) => running(vmsOf(it)) },
          { title: "Changed", kind: "minor", cell: (it) => <Time ms={it.at_ms} /> },
        ]}
      />
    </Page>
  );
}

function Rollout({ rollout, line }: { rollout: RolloutView; line: string }) {
  const { finished, current, step_count, error, ended_at_ms } = rollout;
  const rows = [...finished, ...current].map((step, index) => ({ ...step, index })).reverse();
  const state = ({ result }: StepView) => (
    <Badge tone={!result ? "busy" : result === "done" ? "good" : result === "failed" ? "bad" : "idle"}>
      {result?.replace("_", " ") ?? "running"}
    </Badge>
  );
  const title = error ? "It has failed" : ended_at_ms ? "It has succeeded" : "It is under way";
  return (
    <>
      <Note tone={error ? "bad" : ended_at_ms ? "good" : "busy"} title={title}>
        {error && (
          <p>
            {[error.body.message, error.body.suggestion].flatMap((it) => (it ? sentence(it) : [])).join(" ")}
          </p>
        )}
        {rollout.awaits_client && <p>It waits for its command line, which copies files.</p>}
        <Meter
          isProgress
          label={`Goal: ${rollout.goal}`}
          used={finished.length}
          all={step_count}
          text={`${finished.length} of ${step_count} steps`}
        />
        <Copyable text={line} />
      </Note>
      <Table
        label="Steps"
        rows={rows}
        id={(step) => step.index}
        empty={null}
        columns={[
          { title: "Step", cell: (step) => step.action.replaceAll("_", " ").replace(/\bvm\b/, "VM") },
          { title: "Object", cell: (step) => step.name },
          { title: "Result", cell: state },
        ]}
      />
    </>
  );
}

export function Application({ project, name }: { project: string; name: string }) {
  const read = async (): Promise<Details> => {
    const details = await got(api.GET("/v1/projects/{project}/applications/{name}", at(project, name)));
    // Only this request gives the finished steps.
    const rollout =
      details.rollout &&
      (await got(api.GET("/v1/projects/{project}/applications/{name}:rollout", at(project, name))));
    return { ...details, rollout };
  };
  const query = useQuery("application", read, { kinds: ["application", "rollout"] });
  const content = ({ rollout, revisions }: Details) => (
    <>
      <Section title="Newest rollout">
        {rollout ? (
          <Rollout rollout={rollout} line={command(project, "rollout", "status", name)} />
        ) : (
          <Empty title="No rollout is recorded" />
        )}
      </Section>
      <Section title="VMs">
        <Table
          label="VMs"
          rows={vmsOf({ project, name })}
          id={(vm) => vm.id}
          columns={vmColumns()}
          empty={<Empty title="It has no VMs" />}
        />
      </Section>
      <Section
        title="Revisions"
        actions={
          revisions.length > 1 && <Copyable text={command(project, "apply", "--rollback", "-f", "FILE")} />
        }
      >
        <Table
          label="Revisions"
          rows={revisions}
          id={(it) => it.at_ms}
          empty={<Empty title="It has no revisions" />}
          columns={[
            { title: "Applied", cell: (it) => <Time ms={it.at_ms} /> },
            { title: "State", cell: (it) => <Completeness complete={it.complete} /> },
          ]}
        />
      </Section>
    </>
  );
  return (
    <Page title={name} above={<a href={href(["applications"])}>Applications / {project}</a>}>
      <Loaded query={query}>{content}</Loaded>
    </Page>
  );
}
