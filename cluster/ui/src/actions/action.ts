// What a user can do. Each action opens a form, which shows its command line.

import type { ComponentChildren } from "preact";
import { projects, usualProject } from "../api/projects";
import { text, type Values } from "../lib/values";
import type { Field } from "../parts/field";

/** An object as the values of a form, and its version. */
export interface Stored {
  values: Values;
  etag?: string;
}

interface Submission {
  /** The values before the user's input. */
  before: Values;
  /** Makes a change depend on the version that the form has loaded. */
  headers: { "if-match": string };
  /** Says what takes so long. */
  setStep(text: string): void;
}

export interface Action {
  /** The text of its button. */
  label: string;
  /** The text of the form's button, if it differs. */
  verb?: string;
  title: string;
  /** The action of the API that it needs, its project, and the id of its VM. */
  right: [string, string?, string?];
  about?: string;
  preview?: ComponentChildren;
  fields?: Field[];
  /** Reads the object that is edited. */
  load?(): Promise<Stored>;
  /** Names the data that will be lost, if any. */
  loses?(values: Values): string | false | undefined;
  command(values: Values, before: Values): string;
  /** Returns what the user must see afterwards, if anything. */
  submit(values: Values, submission: Submission): Promise<ComponentChildren>;
}

/** For `submit`: waits for a request whose result the watch will show. */
export async function done(request: Promise<unknown>): Promise<undefined> {
  await request;
}

/** For `load` of a form without stored values: the change then depends on the version that was read. */
export async function versionOf(answer: Promise<{ response: Response }>): Promise<Stored> {
  return { values: {}, etag: (await answer).response.headers.get("etag") ?? undefined };
}

export function projectField(): Field {
  const [initial, offers] = [usualProject(), projects.value ?? []];
  return { name: "project", label: "Project", initial, offers, isRequired: true, isShort: true };
}

export const NAME_FIELD: Field = { name: "name", label: "Name", isRequired: true, isShort: true };

export function projectOf(values: Values): string {
  return text(values, "project") ?? "default";
}

export function nameOf(values: Values): string {
  return text(values, "name") ?? "NAME";
}
