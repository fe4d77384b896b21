// What a view shows while it has no data, or cannot get it.

import type { ComponentChildren } from "preact";
import type { Failure } from "../api/failure";
import type { Query } from "../api/query";
import { sentence } from "../lib/format";
import { type Children, Copyable, Note } from "./basics";

export function Empty({ title, command, children }: { title: string; command?: string } & Children) {
  return (
    <div class="empty card">
      <strong>{title}</strong>
      {children && <p>{children}</p>}
      {command && <Copyable text={command} />}
    </div>
  );
}

export function Loading() {
  return (
    <div class="loading card" role="status" aria-label="Loading">
      <div />
      <div />
      <div />
    </div>
  );
}

export function ErrorNote({ error, retry }: { error: Failure; retry?: () => void }) {
  const { suggestion, request_id } = error.body;
  return (
    <Note tone="bad" title={sentence(error.message)}>
      {suggestion && <p>{sentence(suggestion)}</p>}
      {request_id && error.status >= 500 && <p class="faint">Request {request_id}</p>}
      {retry && (
        <button type="button" onClick={retry}>
          Try again
        </button>
      )}
    </Note>
  );
}

export function Loaded<T>({
  query,
  children,
}: {
  query: Query<T>;
  children: (data: T) => ComponentChildren;
}) {
  const { data, error, reload } = query;
  if (data !== undefined) return <>{children(data)}</>;
  if (error?.status === 403) return <Empty title="You may not see this">{sentence(error.message)}</Empty>;
  if (error?.status === 404) return <Empty title="Not found">{sentence(error.message)}</Empty>;
  return error ? <ErrorNote error={error} retry={reload} /> : <Loading />;
}
