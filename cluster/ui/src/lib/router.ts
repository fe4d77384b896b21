// The URL of the present view.

import { signal } from "@preact/signals";

const ROOT = "/ui/";

function current() {
  const decoded = (part: string) =>
    new URLSearchParams(`part=${part.replaceAll("+", "%2B")}`).get("part") ?? "";
  const parts = location.pathname.slice(ROOT.length).split("/").filter(Boolean).map(decoded);
  return { parts, query: new URLSearchParams(location.search) };
}

export const route = signal(current());

/** The URL of a view. It keeps the chosen project. */
export function href(parts: string[], query: Record<string, string> = {}): string {
  const all = Object.entries({ project: route.value.query.get("project") ?? "", ...query });
  const search = new URLSearchParams(all.filter(([, value]) => value)).toString();
  return ROOT + parts.map(encodeURIComponent).join("/") + (search && `?${search}`);
}

export function go(url: string): void {
  history.pushState(null, "", url);
  route.value = current();
  scrollTo(0, 0);
}

export function parameter(name: string): string {
  return route.value.query.get(name) ?? "";
}

/** Changes one parameter of this view's URL, without an entry in the browser's history. */
export function setParameter(name: string, value: string): void {
  const { parts, query } = route.peek();
  history.replaceState(null, "", href(parts, { ...Object.fromEntries(query), [name]: value }));
  route.value = current();
}

addEventListener("popstate", () => {
  route.value = current();
});

addEventListener("click", (event) => {
  const link = event.target instanceof Element ? event.target.closest("a") : null;
  const isPlain = !(
    event.ctrlKey ||
    event.metaKey ||
    event.shiftKey ||
    event.altKey ||
    event.defaultPrevented
  );
  if (!isPlain || !link?.getAttribute("href")?.startsWith(ROOT) || link.target) return;
  event.preventDefault();
  go(link.href);
});
