// The view without a session.

import { useState } from "preact/hooks";
import { api } from "../api/client";
import { asFailure } from "../api/failure";
import { ending, signIn } from "../api/session";
import { sentence } from "../lib/format";
import { Copyable, Note } from "../parts/basics";
import { type Field, FieldRow } from "../parts/field";
import { Logo } from "../parts/shell";

const TOKEN: Field = { name: "token", label: "API token", kind: "password", example: "blixard-api.…" };

function TokenForm() {
  const [token, setToken] = useState("");
  const [errors, setErrors] = useState<string[]>([]);
  const submit = async (event: Event) => {
    event.preventDefault();
    // People paste the whole line of a file of variables too.
    const given = /blixard-api\.[\w.]+/.exec(token)?.[0];
    if (!given) return setErrors(["an API token begins with blixard-api."]);
    try {
      await api.GET("/v1/version", { headers: { authorization: `Bearer ${given}` } });
      signIn(given);
    } catch (error) {
      setErrors([asFailure(error).message]);
    }
  };
  return (
    <form onSubmit={submit}>
      <FieldRow field={TOKEN} value={token} errors={errors} onValue={setToken} />
      <button type="submit" class="primary">
        Sign in
      </button>
      <p class="faint">
        This browser keeps the token until you sign out. On a node, this command creates one:
      </p>
      <Copyable text="blixard token create --role admin --ttl 30d NAME" />
    </form>
  );
}

export function SignIn() {
  // A node serves the console over TLS. `blixard ui` takes only its own links.
  const isNode = location.protocol === "https:";
  return (
    <main class="sign-in">
      <div class="card sheet">
        <Logo />
        <h1>Sign in</h1>
        {ending.value && <Note tone="warn" title={sentence(ending.value)} />}
        {isNode ? <TokenForm /> : <p>Open the newest link that blixard ui has printed in its terminal.</p>}
      </div>
    </main>
  );
}
