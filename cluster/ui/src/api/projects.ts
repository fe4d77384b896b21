// The projects of the caller, and lists that cover one or all of them.

import { computed, effect, signal } from "@preact/signals";
import { route } from "../lib/router";
import { atMost } from "../lib/tasks";
import { api, items } from "./client";
import { asFailure, type Failure, unless } from "./failure";
import { coalesced, type Query, type Refresh, useQuery } from "./query";
import { epoch, onChange } from "./watch";

export const projects = signal<string[]>();
export const projectsError = signal<Failure>();
/** The project that the user has chosen. Empty: all. */
export const scope = computed(() => route.value.query.get("project") ?? "");

export const reloadProjects = coalesced(async () => {
  try {
    const names = (await items(api.GET("/v1/projects"))).map((it) => it.name);
    if (names.join() !== projects.peek()?.join()) projects.value = names;
    projectsError.value = undefined;
  } catch (error) {
    projectsError.value = asFailure(error);
  }
});

effect(() => void (epoch.value && reloadProjects()));
onChange((kind, change) => {
  const project = (Object.values(change)[0] as { project?: string }).project;
  if (kind === "policy" || (project && !projects.peek()?.includes(project))) reloadProjects();
});

/** The project in which a new object is created by default. */
export function usualProject(): string {
  const all = projects.value ?? [];
  return scope.value || (all.includes("default") ? "default" : (all[0] ?? "default"));
}

/** Joins the lists of these projects. Among several, those that the caller may not read are left out. */
export async function joined<T>(names: string[], read: (project: string) => Promise<T[]>): Promise<T[]> {
  const lists = await atMost(4, names, (name) =>
    names.length > 1 ? read(name).catch(unless(403, [])) : read(name),
  );
  return lists.flat();
}

/** A list of the chosen project, or of all. */
export function useList<T>(
  name: string,
  read: (project: string) => Promise<T[]>,
  refresh: Refresh,
): Query<T[]> {
  const names = scope.value ? [scope.value] : (projects.value ?? []);
  return useQuery(`${name} ${names}`, () => joined(names, read), refresh);
}
