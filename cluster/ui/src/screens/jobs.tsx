// Jobs, their runs, and the output of a run.

import { ulid } from "ulid";
import { type Action, done, versionOf } from "../actions/action";
import { api, at, got, pages } from "../api/client";
import { useList } from "../api/projects";
import { useQuery } from "../api/query";
import type { JobRun, JobView } from "../api/schema";
import { command, duration, plain } from "../lib/format";
import { lastRun } from "../lib/problems";
import { href, parameter } from "../lib/router";
import { Badge, Facts, Output, Page, Section, Time } from "../parts/basics";
import { Actions } from "../parts/dialog";
import { Empty, Loaded } from "../parts/states";
import { projectColumn, QueryTable, Table } from "../parts/table";

function actionsOf({ project, name, paused, settings }: JobView): (Action | false)[] {
  // If a response is lost, a second attempt in the same dialog must not begin a second run.
  const headers = { "idempotency-key": ulid() };
  const change = (label: string, verb: "run" | "pause" | "resume"): Action => ({
    label,
    title: `${label} the job ${name}`,
    right: [`job:${verb}`, project],
    command: () => command(project, "job", verb, name),
    submit: () =>
      done(api.POST(`/v1/projects/{project}/jobs/{name}:${verb}`, { ...at(project, name), headers })),
  });
  const remove: Action = {
    label: "Remove",
    title: `Remove the job ${name}`,
    right: ["job:delete", project],
    loses: () =>
      `The results and the output of ${name} will be deleted, and a run that is under way is ended.`,
    command: () => command(project, "job", "rm", name),
    load: () => versionOf(api.GET("/v1/projects/{project}/jobs/{name}", at(project, name))),
    submit: (_, { headers }) =>
      done(api.DELETE("/v1/projects/{project}/jobs/{name}", { ...at(project, name), headers })),
  };
  return [
    change("Run", "run"),
    !!settings.schedule && (paused ? change("Resume", "resume") : change("Pause", "pause")),
    remove,
  ];
}

function RunState({ run }: { run?: JobRun }) {
  if (!run) return <Badge tone="idle">never run</Badge>;
  return (
    <Badge tone={run.phase === "succeeded" ? "good" : run.phase === "failed" ? "bad" : "busy"}>
      {run.phase}
    </Badge>
  );
}

function Next({ job }: { job: JobView }) {
  return job.paused ? <Badge tone="idle">paused</Badge> : <Time ms={job.next_ms} />;
}

export function Jobs() {
  const read = (project: string) =>
    pages(project, (options) => api.GET("/v1/projects/{project}/jobs", options));
  return (
    <Page title="Jobs">
      <QueryTable
        label="Jobs"
        query={useList("jobs", read, { kinds: ["job"] })}
        id={(job) => job.id}
        empty={
          <Empty title="No jobs" command="blixard run --name report --schedule @daily alpine date">
            A job runs a VM until it ends, once or on a schedule.
          </Empty>
        }
        columns={[
          { title: "Name", cell: (job) => <a href={href(["jobs", job.project, job.name])}>{job.name}</a> },
          projectColumn(),
          { title: "Last run", cell: (job) => <RunState run={lastRun(job)} /> },
          { title: "Schedule", kind: "minor", cell: (job) => <code>{job.settings.schedule}</code> },
          { title: "Next run", kind: "minor", cell: (job) => <Next job={job} /> },
          {
            title: "Actions",
            kind: "actions",
            cell: (job) => <Actions about={job.name} of={actionsOf(job)} />,
          },
        ]}
      />
    </Page>
  );
}

function RunOutput({ job, run }: { job: JobView; run: JobRun }) {
  const params = { ...at(job.project, job.name).params, query: { run: run.number } };
  const query = useQuery(`output ${run.number}`, () =>
    got(api.GET("/v1/projects/{project}/jobs/{name}:logs", { params })),
  );
  return (
    <Section title={`Output of run ${run.number}`}>
      <Loaded query={query}>
        {({ text }) => <Output label="Output" text={plain(text) || "There is no output."} />}
      </Loaded>
    </Section>
  );
}

function Details({ job }: { job: JobView }) {
  const runs = job.runs.toSorted((a, b) => b.number - a.number);
  const ended = runs.filter((run) => run.ended_at_ms);
  const shown = ended.find((run) => String(run.number) === parameter("run")) ?? ended[0];
  const took = (run: JobRun) =>
    run.started_at_ms && run.ended_at_ms && duration(run.ended_at_ms - run.started_at_ms);
  return (
    <>
      <Facts
        facts={[
          ["Image", job.spec.image],
          [
            "Schedule",
            job.settings.schedule && (
              <code>{`${job.settings.schedule} ${job.settings.timezone ?? "UTC"}`}</code>
            ),
          ],
          ["Next run", <Next key="next" job={job} />],
          ["Runs", `${job.succeeded} succeeded, ${job.failed} failed, ${job.skipped} skipped`],
        ]}
      />
      <Section title="Runs">
        <Table
          label="Runs"
          rows={runs}
          id={(run) => run.number}
          empty={<Empty title="It has not run yet" />}
          columns={[
            {
              title: "Run",
              cell: (run) => (
                <a href={href(["jobs", job.project, job.name], { run: String(run.number) })}>
                  Run {run.number}
                </a>
              ),
            },
            { title: "State", cell: (run) => <RunState run={run} /> },
            { title: "Started", cell: (run) => <Time ms={run.started_at_ms} /> },
            { title: "Took", kind: "minor", cell: (run) => took(run) || "" },
            {
              title: "Result",
              kind: "text",
              cell: (run) => run.reason ?? (run.exit_code != null && `exit code ${run.exit_code}`),
            },
          ]}
        />
      </Section>
      {shown && <RunOutput job={job} run={shown} />}
    </>
  );
}

export function Job({ project, name }: { project: string; name: string }) {
  const query = useQuery("job", () => got(api.GET("/v1/projects/{project}/jobs/{name}", at(project, name))), {
    kinds: ["job"],
  });
  return (
    <Page
      title={name}
      above={<a href={href(["jobs"])}>Jobs / {project}</a>}
      actions={query.data && <Actions of={actionsOf(query.data)} />}
    >
      <Loaded query={query}>{(job) => <Details job={job} />}</Loaded>
    </Page>
  );
}
