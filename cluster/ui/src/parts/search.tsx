// A search field whose text is a parameter of the view's URL.

import { parameter, setParameter } from "../lib/router";

export function Search({ name, label, example }: { name: string; label: string; example?: string }) {
  return (
    <input
      type="search"
      aria-label={label}
      placeholder={example ? `${label}: ${example}` : label}
      value={parameter(name)}
      onInput={(event) => setParameter(name, event.currentTarget.value)}
    />
  );
}
