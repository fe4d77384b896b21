// Actions on images.

import { api, at, named, readLines, within } from "../api/client";
import { Failure, refusal } from "../api/failure";
import { usualProject } from "../api/projects";
import type { ImageView, PullEvent } from "../api/schema";
import { bytes, command } from "../lib/format";
import { text } from "../lib/values";
import { type Action, done } from "./action";

/** Pulls an image for this project. A common one could take the name of an image of the default project. */
export async function pull(
  project: string,
  reference: string,
  always: boolean,
  setStep: (text: string) => void,
) {
  const options = { body: { reference, always }, parseAs: "stream" as const };
  const answer = api.POST("/v1/projects/{project}/images:pull", { ...within(project), ...options });
  let isDone = false;
  setStep(`Pulling ${reference}…`);
  await readLines<PullEvent>(answer, (event) => {
    if ("failed" in event) throw new Failure(event.failed.status, event.failed.error);
    isDone = "done" in event;
    if (!("progress" in event)) return;
    const { importing, received_bytes, total_bytes } = event.progress;
    setStep(importing ? "Unpacking…" : `Pulling: ${bytes(received_bytes)} of ${bytes(total_bytes)}`);
  });
  if (!isDone) throw refusal("the connection broke during the pull", "Try again.");
}

export function pullImage(): Action {
  const project = usualProject();
  return {
    label: "Pull an image",
    verb: "Pull",
    title: "Pull an image",
    right: ["project-image:pull", project],
    about: "For a registry that needs credentials, use the command line.",
    fields: [{ name: "reference", label: "Image", example: "nginx:1.27", isRequired: true }],
    command: (values) => command(project, "pull", "--private", text(values, "reference") ?? "IMAGE"),
    submit: (values, { setStep }) => done(pull(project, text(values, "reference") ?? "", true, setStep)),
  };
}

export function removeImage({ project, name, source }: ImageView, all: ImageView[] = []): Action {
  const isHidden = !project && all.some((it) => it.project && it.name === name);
  const again = source
    ? ""
    : " It was not pulled from a registry, so you would need its file to get it back.";
  return {
    label: "Remove",
    title: `Remove the image ${name}`,
    right: project ? ["project-image:delete", project] : ["image:delete"],
    loses: () => `The image ${name} will be deleted, unless it has another name.${again}`,
    command: () =>
      (isHidden ? "# in a project that has no image of its own with this name:\n" : "") +
      command(project ?? "", "image", "rm", name),
    submit: () =>
      done(
        project
          ? api.DELETE("/v1/projects/{project}/images/{name}", at(project, name))
          : api.DELETE("/v1/images/{name}", named(name)),
      ),
  };
}
