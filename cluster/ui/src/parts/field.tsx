// One field of a form, with its hint and its errors.

import { useId } from "preact/hooks";
import { sentence } from "../lib/format";

export interface Field {
  name: string;
  label: string;
  kind?: "lines" | "check" | "password";
  /** Values with their titles. The field is then a menu. */
  choices?: [string, string][];
  /** Values that the browser offers while the user types. */
  offers?: string[];
  initial?: string;
  example?: string;
  hint?: string;
  isRequired?: boolean;
  /** Its lines are independent, so the changes of two users can be merged. */
  isList?: boolean;
  /** It takes half of a row. */
  isShort?: boolean;
  /** It is behind "More settings". */
  isRare?: boolean;
  /** The field of the API whose errors belong here, if it has another name. */
  api?: string;
}

interface Props {
  field: Field;
  value: string;
  errors: string[];
  /** The value that somebody else has stored meanwhile. */
  theirs?: string;
  onValue(value: string): void;
}

export function FieldRow({ field, value, errors, theirs, onValue }: Props) {
  const id = useId();
  const shared = {
    id,
    "aria-describedby": `${id}-notes`,
    "aria-invalid": errors.length > 0,
    "aria-required": field.isRequired,
  };
  const typed = {
    ...shared,
    value,
    spellcheck: false,
    autocomplete: "off",
    autocapitalize: "off" as const,
    placeholder: field.example,
    onInput: (event: { currentTarget: { value: string } }) => onValue(event.currentTarget.value),
  };
  const control = () => {
    if (field.kind === "check") {
      const toggle = () => onValue(value ? "" : "true");
      return <input {...shared} type="checkbox" checked={!!value} onChange={toggle} />;
    }
    if (field.kind === "lines")
      return <textarea {...typed} rows={Math.min(16, value.split("\n").length + 1)} />;
    if (field.kind === "password") return <input {...typed} type="password" />;
    if (!field.choices) return <input {...typed} type="text" list={field.offers && `${id}-offers`} />;
    return (
      <select {...shared} value={value} onChange={typed.onInput}>
        {field.choices.map(([choice, title]) => (
          <option key={choice} value={choice}>
            {title}
          </option>
        ))}
      </select>
    );
  };
  return (
    <div class={`field ${field.kind ?? ""} ${field.isShort ? "short" : ""}`}>
      <label for={id}>{field.label}</label>
      {control()}
      {field.offers && (
        <datalist id={`${id}-offers`}>
          {field.offers.map((offer) => (
            <option key={offer} value={offer} />
          ))}
        </datalist>
      )}
      <div id={`${id}-notes`} class="notes">
        {errors.map((error) => (
          <p key={error} class="error">
            {sentence(error)}
          </p>
        ))}
        {theirs !== undefined && (
          <p class="theirs">
            Changed meanwhile to: <code>{theirs || "nothing"}</code>
          </p>
        )}
        {field.hint && <p>{field.hint}</p>}
      </div>
    </div>
  );
}
