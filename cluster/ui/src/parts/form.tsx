// The form of an action: its fields, what it deletes, its command line, and what went wrong.

import type { ComponentChildren } from "preact";
import { useEffect, useRef, useState } from "preact/hooks";
import type { Action, Stored } from "../actions/action";
import { asFailure, Failure, wrongField } from "../api/failure";
import { reloadAll } from "../api/query";
import type { Detail } from "../api/schema";
import { merged, type Values } from "../lib/values";
import { Copyable, Note } from "./basics";
import { type Field, FieldRow } from "./field";
import { ErrorNote } from "./states";

interface Props {
  action: Action;
  /** The object that is edited, or values that replace the initial ones. */
  stored?: Stored;
  onDone(result: ComponentChildren): void;
  onCancel?(): void;
}

function belongs({ field: path }: Detail, field: Field): boolean {
  const name = field.api ?? field.name;
  return path === field.name || path === name || path.startsWith(`${name}.`) || path.startsWith(`${name}[`);
}

export function Form({ action, stored, onDone, onCancel }: Props) {
  const fields = action.fields ?? [];
  const initial: Values = Object.fromEntries(fields.map((field) => [field.name, field.initial]));
  const [base, setBase] = useState(stored);
  const [edits, setEdits] = useState<Values>({});
  const [theirs, setTheirs] = useState<Values>();
  const [error, setError] = useState<Failure>();
  const [step, setStep] = useState("");
  const form = useRef<HTMLFormElement>(null);
  const before = { ...initial, ...base?.values };
  const values = { ...before, ...edits };

  useEffect(() => {
    const wrong = error && form.current?.querySelector<HTMLElement>("[aria-invalid=true]");
    wrong?.closest("details")?.setAttribute("open", "");
    wrong?.focus();
  }, [error]);

  // The input stays. Fields that the user has not touched get the new values.
  const showConflict = (now: Stored) => {
    const changed = Object.entries(now.values).filter(([name, it]) => it !== before[name]);
    const lists = changed.filter(
      ([name]) => name in edits && fields.some((it) => it.name === name && it.isList),
    );
    const merges = lists.map(([name, it]) => [name, merged(before[name], edits[name], it)]);
    setEdits({ ...edits, ...Object.fromEntries(merges) });
    setTheirs({ ...theirs, ...Object.fromEntries(changed) });
    setBase(now);
  };
  const submit = async (event: Event) => {
    event.preventDefault();
    if (step) return;
    setError(undefined);
    setStep("Working…");
    try {
      const missing = fields.find((field) => field.isRequired && !values[field.name]?.trim());
      if (missing) throw wrongField(missing.name, "this field is required");
      const result = await action.submit(values, {
        before,
        headers: { "if-match": base?.etag ?? "*" },
        setStep,
      });
      reloadAll();
      onDone(result);
    } catch (thrown) {
      const isConflict = thrown instanceof Failure && thrown.status === 412;
      const now = isConflict ? await action.load?.().catch(() => undefined) : undefined;
      if (now) showConflict(now);
      else setError(asFailure(thrown));
    }
    setStep("");
  };

  const details = error?.body.details ?? [];
  const isAtFields = details.length > 0 && details.every((it) => fields.some((field) => belongs(it, field)));
  const rows = (isRare: boolean) => (
    <div class="fields">
      {fields.map(
        (field) =>
          !!field.isRare === isRare && (
            <FieldRow
              key={field.name}
              field={field}
              value={values[field.name] ?? ""}
              errors={details.filter((it) => belongs(it, field)).map((it) => it.message)}
              theirs={theirs?.[field.name]}
              onValue={(value) => setEdits((old) => ({ ...old, [field.name]: value }))}
            />
          ),
      )}
    </div>
  );
  const loses = action.loses?.(values);
  return (
    <form ref={form} onSubmit={submit} noValidate>
      {action.about && <p>{action.about}</p>}
      {action.preview}
      {fields.length > 0 && rows(false)}
      {fields.some((field) => field.isRare) && (
        <details open={fields.some((field) => field.isRare && before[field.name])}>
          <summary>More settings</summary>
          {rows(true)}
        </details>
      )}
      {loses && (
        <Note tone="warn" title="This cannot be undone">
          <p>{loses}</p>
        </Note>
      )}
      <Copyable text={commandOf(action, values, before)} />
      {theirs && (
        <Note tone="warn" title="Somebody else has changed this meanwhile">
          <p>Nothing was saved. Your input is kept: check it, and save again.</p>
        </Note>
      )}
      {error && !isAtFields && <ErrorNote error={error} />}
      <footer class="row">
        <span role="status">{step}</span>
        {onCancel && (
          <button type="button" onClick={onCancel}>
            {step ? "Close" : "Cancel"}
          </button>
        )}
        <button type="submit" class={loses ? "danger" : "primary"} aria-disabled={!!step}>
          {action.verb ?? action.label}
        </button>
      </footer>
    </form>
  );
}

function commandOf(action: Action, values: Values, before: Values): string {
  try {
    return action.command(values, before);
  } catch (error) {
    return `# ${asFailure(error).message}`;
  }
}
