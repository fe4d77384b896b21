// Actions on VMs that exist.

import { ulid } from "ulid";
import { api, at, tagged } from "../api/client";
import { asFailure, refusal, unless } from "../api/failure";
import type { VmView } from "../api/schema";
import { command, count, mib, option, some } from "../lib/format";
import { atMost } from "../lib/tasks";
import { pairs, pairsText, sizeMib, sizeText, text, type Values, whole } from "../lib/values";
import { hasEnded, isSnapshot } from "../lib/vmState";
import { type Action, done } from "./action";

interface Each {
  label: string;
  right: string;
  words(values: Values): (string | false)[];
  request(vm: VmView, values: Values): Promise<unknown>;
}

const names = (vms: VmView[]) => some(vms.map((vm) => vm.name));
/** Requests name the id, because another VM may have the name when the user confirms. */
const of = (vm: VmView) => at(vm.project, vm.id);

/** An action on one or several VMs. A second attempt leaves out those for which it has succeeded. */
function forEach(vms: VmView[], each: Each, more: Partial<Action> = {}): Action | undefined {
  const [first, left] = [vms[0], new Set(vms)];
  if (!first) return undefined;
  const projects = [...new Set(vms.map((vm) => vm.project))];
  const namesIn = (project: string) => [...left].filter((vm) => vm.project === project).map((vm) => vm.name);
  return {
    label: each.label,
    title: `${each.label} ${vms.length > 1 ? count(vms.length, "VM") : first.name}`,
    right: [each.right, first.project, vms.length > 1 ? "" : first.id],
    about: vms.length > 1 ? names(vms) : undefined,
    command: (values) =>
      projects
        .flatMap((it) => (namesIn(it).length ? command(it, each.words(values), namesIn(it)) : []))
        .join("\n"),
    async submit(values, { setStep }) {
      const failures: string[] = [];
      await atMost(6, [...left], async (vm) => {
        try {
          await each.request(vm, values);
          left.delete(vm);
          setStep(`${vms.length - left.size} of ${vms.length}`);
        } catch (error) {
          if (vms.length === 1) throw error;
          failures.push(`${vm.name}: ${asFailure(error).message}`);
        }
      });
      if (left.size) throw refusal(`it has failed for ${count(left.size, "VM")}`, some(failures, 5));
      return undefined;
    },
    ...more,
  };
}

type Verb = "start" | "stop" | "restart" | "pause" | "unpause" | "suspend" | "resume";

function simple(vms: VmView[], verb: Verb, right: string, more?: Partial<Action>) {
  const label = verb.charAt(0).toUpperCase() + verb.slice(1);
  const request = (vm: VmView) => api.POST(`/v1/projects/{project}/vms/{name}:${verb}`, of(vm));
  return forEach(vms, { label, right, words: () => [verb], request }, more);
}

export function start(vms: VmView[]) {
  const rests = (vm: VmView) => hasEnded(vm) || vm.phase === "paused" || vm.phase === "suspended";
  return simple(
    vms.filter((vm) => rests(vm) && !isSnapshot(vm)),
    "start",
    "vm:start",
  );
}

export function stop(all: VmView[]) {
  const vms = all.filter((vm) => vm.desired === "running" && !isSnapshot(vm));
  const [removed, suspended] = [
    vms.filter((vm) => vm.spec.auto_remove),
    vms.filter((vm) => vm.phase === "suspended"),
  ];
  const losses = [
    removed.length && `The stop removes ${names(removed)} with disk and logs, because of --rm.`,
    suspended.length && `The saved memory of ${names(suspended)} will be lost.`,
  ];
  return simple(vms, "stop", "vm:stop", { loses: () => losses.filter(Boolean).join(" ") });
}

export function restart(vms: VmView[]) {
  return simple(
    vms.filter((vm) => vm.phase === "running"),
    "restart",
    "vm:restart",
  );
}

export function suspend(vms: VmView[]) {
  return simple(
    vms.filter((vm) => vm.phase === "running"),
    "suspend",
    "vm:stop",
  );
}

export function remove(vms: VmView[]) {
  const running = vms.filter((vm) => !hasEnded(vm));
  const each: Each = {
    label: "Remove",
    right: "vm:delete",
    words: (values) => [
      "rm",
      (running.length > 0 || !!values.keep) && "-f",
      values.keep ? "--keep-disk" : !!values.volumes && "-v",
    ],
    // A VM that has started since the user saw it is refused.
    request: (vm, values) => {
      const query = {
        force: running.includes(vm),
        keep_disk: values.keep ? ("stays" as const) : undefined,
        volumes: values.volumes ? true : undefined,
      };
      const params = { ...of(vm).params, query };
      return api.DELETE("/v1/projects/{project}/vms/{name}", { params }).catch(unless(404, undefined));
    },
  };
  const size = mib(vms.reduce((sum, vm) => sum + (vm.spec.disk_mib ?? 0), 0));
  const forked = vms.flatMap((vm) =>
    (vm.attachments?.mounts ?? []).map((it) => it.volume).filter((it) => it.startsWith(`fork-${vm.id}.`)),
  );
  const copied = [...new Set(vms.flatMap((vm) => vm.saved_volumes ?? []).map((it) => it.volume))];
  const [saved, ended] = [
    vms.filter((vm) => isSnapshot(vm) || vm.phase === "suspended"),
    running.filter((vm) => !isSnapshot(vm)),
  ];
  const loses = (values: Values) =>
    [
      `${values.keep ? "The logs" : `The disk (up to ${size}) and the logs`} of ${names(vms)} will be deleted.`,
      !values.keep && !values.volumes && "A disk with an anonymous volume is kept.",
      saved.length && `The saved memory of ${names(saved)} will be deleted.`,
      copied.length && `The saved copies of these volumes will be deleted: ${some(copied)}.`,
      ended.length && `${count(ended.length, "VM")} will be ended at once.`,
      forked.length
        ? `The volumes of forks will be deleted: ${some([...new Set(forked)])}. Other named volumes stay.`
        : "Named volumes stay.",
    ]
      .filter(Boolean)
      .join(" ");
  return forEach(vms, each, {
    loses,
    fields: [
      { name: "keep", label: "Keep the disk on its host", kind: "check" },
      { name: "volumes", label: "Delete anonymous volumes", kind: "check" },
    ],
  });
}

export function move(vm: VmView, nodes: string[]): Action {
  const others = nodes.filter((node) => node !== vm.node).map((node): [string, string] => [node, node]);
  return {
    label: "Move",
    title: `Move ${vm.name} to another node`,
    right: ["vm:migrate", vm.project, vm.id],
    about: "It moves with its memory, disk, volumes and snapshots.",
    fields: [{ name: "to", label: "Node", choices: [["", "Any node with room"], ...others] }],
    command: (values) => command(vm.project, "migrate", option("--to", values.to), vm.name),
    submit: (values) => {
      const body = { id: ulid(), to: text(values, "to") };
      return done(api.POST("/v1/projects/{project}/vms/{name}:migrate", { ...of(vm), body }));
    },
  };
}

/** The pairs that differ, with `null` for those that were taken out. */
function changedPairs(values: Values, before: Values, field: string): [string, string | null][] {
  const [now, old] = [pairs(values, field, field === "env"), pairs(before, field)];
  const removed = Object.keys(old).filter((name) => !Object.hasOwn(now, name));
  return [
    ...Object.entries(now).filter(([name, it]) => old[name] !== it),
    ...removed.map((name): [string, null] => [name, null]),
  ];
}

export function edit(vm: VmView): Action {
  const changes = (values: Values, before: Values) => ({
    sizes: Object.fromEntries(
      ["memory", "vcpus", "disk"].map((it) => [it, values[it] === before[it] ? "" : values[it]]),
    ),
    env: changedPairs(values, before, "env"),
    labels: changedPairs(values, before, "labels"),
  });
  return {
    label: "Edit",
    verb: "Save",
    title: `Edit ${vm.name}`,
    right: ["vm:update", vm.project, vm.id],
    fields: [
      { name: "memory", label: "Memory", api: "spec.memory_mib", isShort: true, isRequired: true },
      { name: "vcpus", label: "vCPUs", api: "spec.vcpus", isShort: true, isRequired: true },
      { name: "disk", label: "Disk", api: "spec.disk_mib", isRequired: true, hint: "A disk can only grow." },
      {
        name: "env",
        label: "Environment",
        api: "spec.env",
        kind: "lines",
        isList: true,
        example: "NAME=VALUE",
      },
      {
        name: "labels",
        label: "Labels",
        api: "spec.labels",
        kind: "lines",
        isList: true,
        example: "KEY=VALUE",
      },
      { name: "now", label: "Restart it if a change needs that", kind: "check" },
    ],
    async load() {
      const { value, etag } = await tagged(api.GET("/v1/projects/{project}/vms/{name}", of(vm)));
      const { memory_mib, vcpus, disk_mib, env, labels } = value.spec;
      const sizes = { memory: sizeText(memory_mib), vcpus: String(vcpus), disk: sizeText(disk_mib) };
      // Blixard's own labels say where an application has its data, so the form leaves them alone.
      const own = Object.entries(labels ?? {}).filter(([key]) => !key.startsWith("blixard."));
      return { values: { ...sizes, env: pairsText(env), labels: pairsText(Object.fromEntries(own)) }, etag };
    },
    command(values, before) {
      const { sizes, env, labels } = changes(values, before);
      return command(
        vm.project,
        ["update", !!values.now && "--now"],
        [...option("-m", sizes.memory), ...option("--vcpus", sizes.vcpus), ...option("--disk", sizes.disk)],
        env.flatMap(([name, value]) => (value === null ? ["--unset-env", name] : ["-e", `${name}=${value}`])),
        option(
          "-l",
          labels.map(([name, value]) => (value === null ? `${name}-` : `${name}=${value}`)),
        ),
        vm.name,
      );
    },
    submit(values, { before, headers }) {
      const { sizes, env, labels } = changes(values, before);
      // In a merge patch, `null` removes an entry. The generated type cannot say that.
      const patch = (all: typeof env) =>
        all.length ? (Object.fromEntries(all) as Record<string, string>) : undefined;
      const spec = {
        memory_mib: sizeMib(sizes, "memory"),
        vcpus: whole(sizes, "vcpus"),
        disk_mib: sizeMib(sizes, "disk"),
        env: patch(env),
        labels: patch(labels),
      };
      return done(
        api.PATCH("/v1/projects/{project}/vms/{name}", {
          params: { ...of(vm).params, query: { restart: !!values.now } },
          headers: { ...headers, "content-type": "application/merge-patch+json" },
          body: { spec },
        }),
      );
    },
  };
}
