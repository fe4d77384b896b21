// One VM: its state, its actions, and its tabs.

import type { FunctionComponent } from "preact";
import * as actions from "../../actions/vms";
import { useQuery } from "../../api/query";
import { callerIn, may } from "../../api/rights";
import type { VmView } from "../../api/schema";
import { readVm, vms } from "../../api/vms";
import { href } from "../../lib/router";
import { Page, Tabs } from "../../parts/basics";
import { Actions } from "../../parts/dialog";
import { Events } from "../../parts/events";
import { Empty, Loaded, Loading } from "../../parts/states";
import { useNodes } from "../nodes";
import { VmState } from "../vms";
import { Files } from "./files";
import { Logs } from "./logs";
import { Snapshots } from "./snapshots";
import { Summary } from "./summary";
import { Terminal } from "./terminal";

function OwnEvents({ vm }: { vm: VmView }) {
  return <Events name={vm.id} project={vm.project} isWanted={(event) => event.id === vm.id} isOfOne />;
}

/** Path, title, right and content. */
const TABS: [string, string, string, FunctionComponent<{ vm: VmView }>][] = [
  ["", "Summary", "vm:read", Summary],
  ["logs", "Logs", "vm:logs", Logs],
  ["terminal", "Terminal", "vm:exec", Terminal],
  ["files", "Files", "vm:exec", Files],
  ["snapshots", "Snapshots", "volume:list", Snapshots],
  ["events", "Events", "vm:read", OwnEvents],
];

export function Vm({ project, name, tab }: { project: string; name: string; tab: string }) {
  const live = vms.value.find((it) => it.name === name && it.project === project);
  // This shows the VM before the list is complete, or says why there is none.
  const read = async () => live ?? readVm(project, name);
  const query = useQuery(`vm ${!!live}`, read);
  const nodes = useNodes().data?.map((node) => node.name) ?? [];
  const vm = live ?? query.data;
  const above = <a href={href(["vms"])}>VMs / {project}</a>;
  if (!vm) {
    return (
      <Page title={name} above={above}>
        <Loaded query={query}>{() => null}</Loaded>
      </Page>
    );
  }
  const power = [actions.start, actions.stop, actions.restart, actions.suspend].map((it) => it([vm]));
  const all = [
    ...power,
    actions.edit(vm),
    nodes.length !== 1 && actions.move(vm, nodes),
    actions.remove([vm]),
  ];
  const tabs = TABS.filter(([, , right]) => may(right, project, vm.id));
  const [, , right = "", Content] = TABS.find(([path]) => path === tab) ?? [];
  const url = (path: string) => href(["vms", project, name, path].filter(Boolean));
  return (
    <Page title={name} above={above} beside={<VmState vm={vm} />} actions={<Actions of={all} />}>
      <Tabs
        label="Views of this VM"
        tabs={tabs.map(([path, title]) => ({ title, url: url(path), isOpen: path === tab }))}
      />
      {Content && may(right, project, vm.id) ? (
        <Content key={vm.id} vm={vm} />
      ) : callerIn(project, vm.id) ? (
        <Empty title={Content ? "You may not see this" : "Not found"} />
      ) : (
        <Loading />
      )}
    </Page>
  );
}
