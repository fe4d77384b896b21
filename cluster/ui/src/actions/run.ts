// The action that runs a new VM.

import { ulid } from "ulid";
import { api, within } from "../api/client";
import { asFailure, wrongField } from "../api/failure";
import { usualProject } from "../api/projects";
import type { CreateVm, Restart } from "../api/schema";
import { command, option } from "../lib/format";
import { go, href } from "../lib/router";
import { lines, list, mounts, pairs, ports, sizeMib, text, type Values, whole, words } from "../lib/values";
import type { Field } from "../parts/field";
import { type Action, projectField, projectOf } from "./action";
import { pull } from "./images";

const rare = (name: string, label: string, api: string, more: Partial<Field> = {}): Field => ({
  ...{ name, label, api, isRare: true, isShort: !more.kind },
  ...more,
});

function fields(images: string[]): Field[] {
  const restarts = ["no", "after-boot", "on-failure", "always"];
  return [
    {
      name: "image",
      label: "Image",
      api: "spec.image",
      offers: images,
      example: "nginx:1.27",
      isRequired: true,
      hint: "It is pulled if the cluster lacks it.",
    },
    { name: "name", label: "Name", example: "chosen for you", isShort: true },
    projectField(),
    { name: "command", label: "Command", api: "spec.command", example: "that of the image" },
    { name: "memory", label: "Memory", api: "spec.memory_mib", example: "such as 512M or 2G", isShort: true },
    { name: "vcpus", label: "vCPUs", api: "spec.vcpus", example: "the project's default", isShort: true },
    {
      name: "ports",
      label: "Published ports",
      api: "attachments.ports",
      kind: "lines",
      example: "8080:80",
      isShort: true,
    },
    {
      name: "volumes",
      label: "Volumes",
      api: "attachments.mounts",
      kind: "lines",
      example: "data:/var/lib/data",
      isShort: true,
    },
    { name: "env", label: "Environment", api: "spec.env", kind: "lines", example: "NAME=VALUE" },
    rare("disk", "Disk", "spec.disk_mib", { example: "grows when it gets full" }),
    rare("network", "Network", "spec.network", { example: "default" }),
    rare("restart", "Restart", "spec.restart", { example: "after-boot", offers: restarts }),
    rare("hostname", "Host name", "attachments.hostname"),
    rare("user", "User", "spec.user"),
    rare("workdir", "Working directory", "spec.cwd"),
    rare("entrypoint", "Entry point", "spec.entrypoint", { isShort: false }),
    rare("labels", "Labels", "spec.labels", { kind: "lines", example: "KEY=VALUE" }),
    rare("publishAll", "Publish all ports that the image exposes", "attachments.publish_exposed", {
      kind: "check",
    }),
    rare("tty", "Run the command on the serial console, as its terminal", "spec.stdio", { kind: "check" }),
    rare("rm", "Remove the VM and its disk when it ends", "spec.auto_remove", { kind: "check" }),
  ];
}

function restartOf(values: Values): Restart {
  const given = text(values, "restart") ?? (values.rm ? "no" : "after-boot");
  const failure = /^on-failure(?::(\d{1,9}))?$/.exec(given);
  if (failure) return { when: "on_failure", limit: Number(failure[1]) || undefined };
  if (given === "always" || given === "unless-stopped") return { when: "always" };
  if (given === "no" || given === "after-boot") return { when: "never", after_boot: given !== "no" };
  throw wrongField("restart", "no, after-boot, on-failure, on-failure:N and always are allowed");
}

function request(values: Values): Omit<CreateVm, "id"> {
  const [given, entrypoint] = [words(values, "command"), text(values, "entrypoint")];
  return {
    name: text(values, "name"),
    spec: {
      image: text(values, "image") ?? "",
      command: given.length || entrypoint ? given : undefined,
      entrypoint: entrypoint ? [entrypoint] : undefined,
      memory_mib: sizeMib(values, "memory"),
      vcpus: whole(values, "vcpus"),
      disk_mib: sizeMib(values, "disk"),
      env: pairs(values, "env"),
      labels: pairs(values, "labels", false),
      network: text(values, "network"),
      user: text(values, "user"),
      cwd: text(values, "workdir"),
      restart: restartOf(values),
      stdio: values.tty ? "console" : "recorded",
      auto_remove: values.rm ? {} : undefined,
    },
    attachments: {
      ports: ports(values, "ports"),
      mounts: mounts(values, "volumes"),
      hostname: text(values, "hostname"),
      publish_exposed: !!values.publishAll,
    },
  };
}

function line(values: Values): string {
  const single = [
    "name",
    "memory",
    "vcpus",
    "disk",
    "network",
    "restart",
    "hostname",
    "user",
    "workdir",
    "entrypoint",
  ];
  return command(
    projectOf(values),
    ["run", "-d", !!values.tty && "-t", !!values.rm && "--rm", !!values.publishAll && "-P"],
    single.flatMap((field) => option(`--${field}`, text(values, field))),
    option("--publish", list(values, "ports")),
    option("-v", lines(values, "volumes")),
    option("-e", lines(values, "env")),
    option("-l", lines(values, "labels")),
    text(values, "image") ?? "IMAGE",
    words(values, "command"),
  );
}

/** All attempts of one form have the same id, so a lost response cannot lead to two VMs. */
export function runVm(images: string[], id = ulid()): Action {
  return {
    label: "Run",
    title: "Run a VM",
    right: ["vm:create", usualProject()],
    fields: fields(images),
    command: line,
    async submit(values, { setStep }) {
      const [project, body] = [projectOf(values), { id, ...request(values) }];
      const create = () => api.POST("/v1/projects/{project}/vms", { ...within(project), body });
      const { data } = await create().catch(async (error) => {
        const details = asFailure(error).body.details ?? [];
        if (!details.length || details.some((it) => it.field !== "spec.image" || it.code !== "not_found"))
          throw error;
        await pull(project, body.spec.image, false, setStep).catch((failure) => {
          throw wrongField(
            "image",
            `the cluster lacks this image, and cannot pull it: ${asFailure(failure).message}`,
          );
        });
        return create();
      });
      if (data && "name" in data) go(href(["vms", project, data.name]));
      return undefined;
    },
  };
}
