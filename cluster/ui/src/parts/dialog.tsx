// The buttons of actions, and the dialog that they open.

import { signal } from "@preact/signals";
import type { ComponentChildren } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import type { Action, Stored } from "../actions/action";
import { asFailure, type Failure } from "../api/failure";
import { may } from "../api/rights";
import { Form } from "./form";
import { ErrorNote, Loading } from "./states";

/** The dialog is apart from its button, which a change of the cluster may remove. */
const opened = signal<{ action: Action; id: number }>();
const notice = signal<{ text: string; error?: Failure }>();
let [count, noticeTimer] = [0, 0];

export function open(action: Action): void {
  opened.value = { action, id: count++ };
}

function notify(text: string, error?: Failure): void {
  notice.value = { text, error };
  clearTimeout(noticeTimer);
  if (!error) noticeTimer = window.setTimeout(() => (notice.value = undefined), 4000);
}

/** The buttons of those actions that the caller may take. With `isPrimary`, the first one stands out. */
export function Actions({
  of,
  isPrimary,
  about,
}: {
  of: (Action | false | undefined)[];
  isPrimary?: boolean;
  about?: string;
}) {
  const button = (action: Action, index: number) => (
    <button
      key={action.label}
      type="button"
      class={isPrimary && index === 0 ? "primary" : about ? "quiet" : undefined}
      aria-haspopup="dialog"
      aria-label={about && `${action.label} ${about}`}
      onClick={() => open(action)}
    >
      {action.label}
    </button>
  );
  return <>{of.map((action, index) => action && may(...action.right) && button(action, index))}</>;
}

function Dialog({ action, id }: { action: Action; id: number }) {
  const dialog = useRef<HTMLDialogElement>(null);
  const [stored, setStored] = useState<Stored | Failure>();
  const [result, setResult] = useState<ComponentChildren>();
  useLayoutEffect(() => {
    dialog.current?.showModal();
    action.load?.().then(setStored, (error) => setStored(asFailure(error)));
  }, [action]);
  // The fields appear with `stored`.
  useLayoutEffect(() => {
    dialog.current?.querySelector<HTMLElement>("input, select, textarea, footer button")?.focus();
  }, [stored, result]);

  const isOpen = () => opened.peek()?.id === id;
  const close = () => dialog.current?.close();
  const onDone = (shown: ComponentChildren) => {
    if (shown) return setResult(shown);
    close();
    notify(`${action.title}: done`);
  };
  // An action continues when its dialog is closed, and must not fail unnoticed.
  const submit: Action["submit"] = (...given) =>
    action.submit(...given).catch((error) => {
      if (!isOpen()) notify(action.title, asFailure(error));
      throw error;
    });
  const footer = (
    <footer class="row">
      <button type="button" onClick={close}>
        Close
      </button>
    </footer>
  );
  const content = () => {
    if (result) return [result, footer];
    if (stored instanceof Error) return [<ErrorNote key="error" error={stored} />, footer];
    if (action.load && !stored) return <Loading />;
    return <Form action={{ ...action, submit }} stored={stored} onDone={onDone} onCancel={close} />;
  };
  return (
    <dialog
      ref={dialog}
      aria-labelledby="dialog-title"
      onClose={() => {
        if (isOpen()) opened.value = undefined;
      }}
    >
      <h2 id="dialog-title">{action.title}</h2>
      {content()}
    </dialog>
  );
}

export function Dialogs() {
  const [now, told] = [opened.value, notice.value];
  return (
    <>
      {now && <Dialog key={now.id} {...now} />}
      <div class="notice" role="status">
        {told && (
          <div class="card">
            {told.text}
            {told.error && <ErrorNote error={told.error} />}
            <button type="button" class="quiet" onClick={() => (notice.value = undefined)}>
              Dismiss
            </button>
          </div>
        )}
      </div>
    </>
  );
}
