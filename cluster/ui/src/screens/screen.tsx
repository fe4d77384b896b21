// Finds the view for the URL.

import type { FunctionComponent } from "preact";
import { useErrorBoundary } from "preact/hooks";
import { asFailure } from "../api/failure";
import { scope } from "../api/projects";
import { href, route } from "../lib/router";
import { Page } from "../parts/basics";
import { Events } from "../parts/events";
import { Empty, ErrorNote } from "../parts/states";
import { Application, Applications } from "./applications";
import { Audit } from "./audit";
import { Backups } from "./backups";
import { Images } from "./images";
import { Job, Jobs } from "./jobs";
import { Networks } from "./networks";
import { Node } from "./node";
import { Nodes } from "./nodes";
import { Overview } from "./overview";
import { Policies } from "./policies";
import { Quotas } from "./quotas";
import { Run } from "./run";
import { Secrets } from "./secrets";
import { Services } from "./services";
import { Tokens } from "./tokens";
import { Vm } from "./vm/vm";
import { Vms } from "./vms";
import { Volumes } from "./volumes";

function AllEvents() {
  return (
    <Page title="Events">
      <Events name="all" project={scope.value} most={2000} />
    </Page>
  );
}

const LISTS = new Map<string, FunctionComponent>(
  Object.entries({
    "": Overview,
    applications: Applications,
    audit: Audit,
    backups: Backups,
    events: AllEvents,
    images: Images,
    jobs: Jobs,
    networks: Networks,
    nodes: Nodes,
    policies: Policies,
    quotas: Quotas,
    run: Run,
    secrets: Secrets,
    services: Services,
    tokens: Tokens,
    vms: Vms,
    volumes: Volumes,
  }),
);

function View() {
  const [error, retry] = useErrorBoundary();
  if (error) return <ErrorNote error={asFailure(error)} retry={retry} />;
  const [section = "", first, name, tab = ""] = route.value.parts;
  const List = LISTS.get(section);
  if (List && !first) return <List />;
  if (section === "nodes" && first) return <Node name={first} />;
  if (section === "vms" && first && name) return <Vm project={first} name={name} tab={tab} />;
  if (section === "jobs" && first && name) return <Job project={first} name={name} />;
  if (section === "applications" && first && name) return <Application project={first} name={name} />;
  return (
    <Page title="Not found">
      <Empty title="The console has no such view">
        <a href={href([])}>Go to the overview</a>
      </Empty>
    </Page>
  );
}

/** The key keeps one object's data from showing in the view of another. */
export function Screen() {
  return <View key={route.value.parts.slice(0, 3).join("/")} />;
}
