// The problems of the overview, each with its remedy.

import { Failure } from "../api/failure";
import type { Anomaly, ClusterStatus, JobView, NamedVolume, NodeView, VmView } from "../api/schema";
import { command, count } from "./format";
import { hasCrashed, reasonOf } from "./vmState";

export interface Problem {
  tone: "bad" | "warn";
  title: string;
  reason: string;
  remedy: string;
  command: string;
  /** The parts of the path of the view that shows more. */
  place: string[];
}

export function ofCluster(cluster: ClusterStatus): Problem[] {
  if (cluster.leader) return [];
  const reason = `a majority of its ${count(cluster.voters.length, "voter")} must reach each other`;
  const remedy = "Start the missing nodes, or repair the network between them.";
  const title = cluster.no_majority ? "This node reaches no majority" : "The cluster has no leader";
  return [{ tone: "bad", title, reason, remedy, command: "blixard cluster status", place: ["nodes"] }];
}

export function ofNode(node: NodeView): Problem[] {
  const problem = (
    tone: Problem["tone"],
    what: string,
    reason: string,
    remedy: string,
    ...words: string[]
  ) => [
    {
      tone,
      title: `${node.name} ${what}`,
      reason,
      remedy,
      command: command("", words),
      place: ["nodes", node.name],
    },
  ];
  const show = ["node", "show", node.name];
  if (node.status !== "up" && node.expected_by_ms) {
    return problem("warn", "is rebooting", "its VMs wait for it", "Wait until it is back.", ...show);
  }
  if (node.status === "down" || node.status === "suspected") {
    const remedy = "Check that the host runs, and that blixard-node on it reaches the other nodes.";
    return problem("bad", `is ${node.status}`, "it does not answer", remedy, ...show);
  }
  if (node.agent_trouble) {
    return problem("bad", "cannot run VMs", node.agent_trouble, "Run this on that host.", "doctor");
  }
  if (node.staying?.length) {
    const [reason, remedy] = [
      `these VMs stay: ${node.staying.join(", ")}`,
      "See why, and stop or change them.",
    ];
    return problem("warn", "cannot be emptied", reason, remedy, "node", "drain", "--dry-run", node.name);
  }
  const remedy = "Let it take VMs again when its maintenance is over.";
  return node.cordoned
    ? problem("warn", "is cordoned", "it gets no new VMs", remedy, "node", "uncordon", node.name)
    : [];
}

export function ofVm(vm: VmView): Problem[] {
  const problem = (tone: Problem["tone"], what: string, remedy: string, ...words: string[]) => {
    const [title, place] = [`${vm.name} ${what}`, ["vms", vm.project, vm.name]];
    return [
      { tone, title, reason: reasonOf(vm), remedy, command: command(vm.project, words, vm.name), place },
    ];
  };
  if (vm.unknown) return problem("bad", "is unknown", `It waits for ${vm.unknown.waits_for}.`, "inspect");
  if (vm.desired !== "running") return [];
  if (vm.reason_code === "out_of_memory" && vm.phase !== "running") {
    const more = `${(vm.spec.memory_mib ?? 256) * 2}M`;
    return problem("bad", "ran out of memory", "Give it more memory.", "update", "--now", "-m", more);
  }
  if (vm.phase === "failed")
    return problem("bad", "has failed", "Remove the cause, and start it again.", "start");
  if (hasCrashed(vm)) return problem("bad", "has crashed", "Its output may show why.", "logs");
  if (vm.health?.state === "unhealthy")
    return problem("bad", "is unhealthy", "Its output may show why.", "logs");
  if (vm.phase !== "pending" || vm.node) return [];
  return problem("warn", "waits for a node", "Stop other VMs, add a host, or ask for less.", "inspect");
}

export function ofRecoveryKey(cluster: ClusterStatus): Problem[] {
  if (!cluster.recovery_key_unfetched) return [];
  const [title, remedy] = ["The recovery key was never fetched", "Keep it outside the cluster."];
  const reason = "nothing else opens the backups if the hosts are lost";
  return [{ tone: "warn", title, reason, remedy, command: "blixard backup key", place: ["backups"] }];
}

export function ofVolume(volume: NamedVolume): Problem[] {
  if (!volume.problem) return [];
  const [title, remedy] = [`The volume ${volume.name} has a problem`, `Check its host ${volume.node ?? ""}.`];
  const line = command(volume.project, "volume", "inspect", volume.name);
  return [{ tone: "bad", title, reason: volume.problem, remedy, command: line, place: ["volumes"] }];
}

export function lastRun(job: JobView) {
  return job.runs.toSorted((a, b) => b.number - a.number)[0];
}

export function ofJob(job: JobView): Problem[] {
  const run = lastRun(job);
  if (run?.phase !== "failed") return [];
  const [title, reason] = [`The job ${job.name} has failed`, run.reason ?? `exit code ${run.exit_code}`];
  const [line, place] = [command(job.project, "job", "logs", job.name), ["jobs", job.project, job.name]];
  return [{ tone: "warn", title, reason, remedy: "Its output may show why.", command: line, place }];
}

const ANOMALIES: Record<string, string | undefined> = {
  restart_loop: "keeps restarting",
  memory_filling: "is running out of memory",
  disk_filling: "is running out of disk space",
  slow_disk: "has a slow disk",
  slow_starts: "starts VMs slowly",
};

export function ofAnomaly({ kind, node, vm, message, remedy, command }: Anomaly): Problem {
  const title = `${vm?.name ?? node} ${ANOMALIES[kind] ?? kind}`;
  const place = vm ? ["vms", vm.project, vm.name] : ["nodes", node];
  return { tone: kind === "restart_loop" ? "bad" : "warn", title, reason: message, remedy, command, place };
}

/** A list that cannot be read may hide problems. A 403 is not reported. */
export function ofFailures(results: unknown[]): Problem[] {
  const failure = results.find((it): it is Failure => it instanceof Failure && it.status !== 403);
  if (!failure) return [];
  const [title, remedy] = ["This list may be incomplete", "Check the node that the console uses."];
  return [
    { tone: "warn", title, reason: failure.message, remedy, command: "blixard cluster status", place: [] },
  ];
}
