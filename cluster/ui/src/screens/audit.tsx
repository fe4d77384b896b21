// Who has done what.

import { api, readLines } from "../api/client";
import { scope } from "../api/projects";
import { useQuery } from "../api/query";
import { callerIn, may } from "../api/rights";
import type { AuditEntry } from "../api/schema";
import { command, option } from "../lib/format";
import { parameter, setParameter } from "../lib/router";
import { Badge, Copyable, Page, Time } from "../parts/basics";
import { Search } from "../parts/search";
import { Empty, Loading } from "../parts/states";
import { QueryTable } from "../parts/table";

const LINES_MAX = 5000;
const PERIODS: [string, string][] = [
  ["1", "Last hour"],
  ["24", "Last day"],
  ["168", "Last week"],
  ["720", "Last 30 days"],
];

function Lines({ project }: { project: string }) {
  const [hours, search] = [
    PERIODS.find(([it]) => it === parameter("hours"))?.[0] ?? "24",
    parameter("search"),
  ];
  const read = async () => {
    const query = { since_ms: Date.now() - Number(hours) * 3_600_000 };
    const answer = project
      ? api.GET("/v1/projects/{project}/audit", { params: { path: { project }, query }, parseAs: "stream" })
      : api.GET("/v1/audit", { params: { query }, parseAs: "stream" });
    let lines: AuditEntry[] = [];
    await readLines<AuditEntry>(answer, (line) => {
      if (lines.push(line) > 2 * LINES_MAX) lines = lines.slice(-LINES_MAX);
    });
    return lines.slice(-LINES_MAX).reverse();
  };
  const query = useQuery(`audit ${project} ${hours}`, read, { everyMs: 30_000 });
  const words = search.toLowerCase().split(/\s+/);
  const matches = (it: AuditEntry) => {
    const all = [it.by, it.action, it.project, it.name, it.outcome, it.detail].join(" ").toLowerCase();
    return words.every((word) => all.includes(word));
  };
  const tone = ({ outcome }: AuditEntry) =>
    outcome === "denied" ? "bad" : outcome === "failed" ? "warn" : "idle";
  return (
    <>
      <div class="toolbar">
        <Search name="search" label="Search" example="denied vm:exec" />
        <select
          aria-label="Period"
          value={hours}
          onChange={(event) => setParameter("hours", event.currentTarget.value)}
        >
          {PERIODS.map(([value, title]) => (
            <option key={value} value={value}>
              {title}
            </option>
          ))}
        </select>
        {query.data?.length === LINES_MAX && (
          <span class="faint">Only the newest {LINES_MAX} lines are searched.</span>
        )}
        <Copyable text={command("", option("-p", project), "audit", "--since", `${hours}h`)} />
      </div>
      <QueryTable
        label="Audit log"
        query={{ ...query, data: query.data?.filter(matches) }}
        id={(it) => it.seq}
        empty={<Empty title="No lines in this period" />}
        columns={[
          { title: "When", cell: (it) => <Time ms={it.at_ms} /> },
          { title: "Who", cell: (it) => it.by },
          { title: "Action", cell: (it) => <code>{it.action}</code> },
          { title: "Object", kind: "minor", cell: (it) => [it.project, it.name].filter(Boolean).join("/") },
          { title: "Outcome", cell: (it) => <Badge tone={tone(it)}>{it.outcome}</Badge> },
          { title: "From", kind: "minor", cell: (it) => it.address ?? it.node },
          { title: "Detail", kind: "minor", cell: (it) => it.detail },
        ]}
      />
    </>
  );
}

export function Audit() {
  const caller = callerIn();
  const project = scope.value || (may("audit:read") ? "" : (caller?.rights[0]?.projects?.[0] ?? ""));
  return (
    <Page title={project ? `Audit log of ${project}` : "Audit log"}>
      {caller ? <Lines project={project} /> : <Loading />}
    </Page>
  );
}
