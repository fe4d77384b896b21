// The form for a new VM. A pasted `docker run` line fills it in.

import { useState } from "preact/hooks";
import { ulid } from "ulid";
import { runVm } from "../actions/run";
import { asFailure } from "../api/failure";
import { parseDockerRun } from "../lib/dockerRun";
import { href } from "../lib/router";
import type { Values } from "../lib/values";
import { Page } from "../parts/basics";
import { type Field, FieldRow } from "../parts/field";
import { Form } from "../parts/form";
import { useImages } from "./images";

const PASTED: Field = {
  name: "line",
  label: "Start from a docker run line",
  kind: "lines",
  example: "docker run -d --name web -p 8080:80 -e MODE=live nginx",
  hint: "Optional. It replaces what is in the form below.",
};

function parsed(line: string): { values: Values; error?: string } {
  try {
    return { values: line.trim() ? parseDockerRun(line) : {} };
  } catch (error) {
    return { values: {}, error: asFailure(error).message };
  }
}

export function Run() {
  const [line, setLine] = useState("");
  const [id] = useState(() => ulid());
  const images = [...new Set(useImages().data?.map((image) => image.name))];
  const { values, error } = parsed(line);
  return (
    <Page title="Run a VM" above={<a href={href(["vms"])}>VMs</a>}>
      <div class="card sheet">
        <FieldRow field={PASTED} value={line} errors={error ? [error] : []} onValue={setLine} />
      </div>
      <div class="card sheet">
        <Form key={JSON.stringify(values)} action={runVm(images, id)} stored={{ values }} onDone={() => {}} />
      </div>
    </Page>
  );
}
