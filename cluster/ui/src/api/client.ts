// Typed requests. Each one throws a `Failure` unless it succeeds.

import createClient from "openapi-fetch";
import { Failure, refusal } from "./failure";
import type { ApiError, paths } from "./schema";
import { secret, signOut } from "./session";

const PAGE_ITEMS = 500;

export const api = createClient<paths>();

api.use({
  onRequest({ request }) {
    if (!request.headers.has("authorization")) {
      request.headers.set("authorization", `Bearer ${secret.peek()}`);
    }
  },
  async onResponse({ request, response }) {
    if (response.ok) return;
    const other = { error: "foreign", message: `the server has answered with status ${response.status}` };
    const body: ApiError = await response.json().catch(() => other);
    if (response.status === 401 && request.headers.get("authorization") === `Bearer ${secret.peek()}`) {
      signOut(`You were signed out: ${body.message}`);
    }
    throw new Failure(response.status, body);
  },
  onError({ request }) {
    const advice = request.method === "GET" ? undefined : "The change may have been made.";
    return refusal("the node does not answer", advice);
  },
});

type Answer<T> = Promise<{ data?: T; response: Response }>;

/** The body of a response, and its version for `If-Match`. */
export async function tagged<T>(answer: Answer<T>): Promise<{ value: NonNullable<T>; etag: string }> {
  const { data, response } = await answer;
  if (data == null) throw refusal("the response is empty");
  return { value: data, etag: response.headers.get("etag") ?? "*" };
}

export async function got<T>(answer: Answer<T>): Promise<NonNullable<T>> {
  return (await tagged(answer)).value;
}

/** The options of a request about one object of a project. */
export function at(project: string, name: string) {
  return { params: { path: { project, name } } };
}

/** The options of a request about a project. */
export function within(project: string) {
  return { params: { path: { project } } };
}

/** The options of a request about an object that belongs to no project. */
export function named(name: string) {
  return { params: { path: { name } } };
}

type Page<T> = { items: T[]; cursor?: string | null };
type PageOptions = { params: { path: { project: string }; query: { limit: number; cursor?: string } } };

export async function items<T>(answer: Answer<Page<T>>): Promise<T[]> {
  return (await got(answer)).items;
}

/** Reads all pages of a project's list. `onPage` gets each as it arrives. */
export async function pages<T>(
  project: string,
  read: (options: PageOptions) => Answer<Page<T>>,
  onPage?: (items: NoInfer<T>[]) => void,
): Promise<T[]> {
  const all: T[] = [];
  let cursor: string | undefined;
  do {
    const page = await got(read({ params: { path: { project }, query: { limit: PAGE_ITEMS, cursor } } }));
    onPage?.(page.items);
    all.push(...page.items);
    cursor = page.cursor ?? undefined;
  } while (cursor);
  return all;
}

/** Returns a function that takes the pieces of a text, and calls `take` for each line of JSON in it. */
export function jsonLines<T>(take: (value: T) => void): (piece: Uint8Array) => void {
  const decoder = new TextDecoder();
  let rest = "";
  return (piece) => {
    const lines = (rest + decoder.decode(piece, { stream: true })).split("\n");
    rest = lines.pop() ?? "";
    for (const line of lines) if (line) take(JSON.parse(line));
  };
}

/** Reads a response with one JSON value in each line. */
export async function readLines<T>(
  answer: Answer<ReadableStream<Uint8Array> | null>,
  take: (value: T) => void,
) {
  const reader = (await answer).data?.getReader();
  const add = jsonLines(take);
  for (let piece = await reader?.read(); piece?.value; piece = await reader?.read()) add(piece.value);
}
