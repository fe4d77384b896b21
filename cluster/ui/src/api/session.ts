// The secret with which the page calls the API: a token, or the session of `blixard ui`.
//
// It is in localStorage, which belongs to one port. A cookie would also go to the ports that guests publish.

import { signal } from "@preact/signals";

const KEY = "blixard.secret";

export const secret = signal(localStorage.getItem(KEY));
/** Why the last session has ended. */
export const ending = signal("");

addEventListener("storage", () => {
  secret.value = localStorage.getItem(KEY);
});

export function signIn(value: string): void {
  localStorage.setItem(KEY, value);
  ending.value = "";
  secret.value = value;
}

export function signOut(reason = ""): void {
  localStorage.removeItem(KEY);
  ending.value = reason;
  secret.value = null;
}

/** Exchanges the code in a link of `blixard ui` for the secret of its session. */
export async function redeemLink(): Promise<void> {
  const code = /^#code=(\w+)$/.exec(location.hash)?.[1];
  if (!code) return;
  history.replaceState(null, "", location.pathname + location.search);
  const request = { method: "POST", headers: { authorization: `Bearer ${code}` } };
  const answer: { secret?: string; message?: string } = await fetch("/login", request)
    .then((response) => response.json())
    .catch(() => ({ message: "blixard ui does not answer" }));
  if (answer.secret) signIn(answer.secret);
  else ending.value = answer.message ?? "";
}
