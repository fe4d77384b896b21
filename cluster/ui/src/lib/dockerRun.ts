// Turns a `docker run` line into the values of the form for a new VM.

import { join, split } from "shlex";
import type { Values } from "./values";

/** The field of each option with a value. */
const FIELDS: [string, string[]][] = [
  ["name", ["--name"]],
  ["env", ["-e", "--env"]],
  ["ports", ["-p", "--publish"]],
  ["volumes", ["-v", "--volume"]],
  ["labels", ["-l", "--label"]],
  ["memory", ["-m", "--memory"]],
  ["vcpus", ["--cpus", "--vcpus"]],
  ["disk", ["--disk"]],
  ["network", ["--network", "--net"]],
  ["restart", ["--restart"]],
  ["user", ["-u", "--user"]],
  ["workdir", ["-w", "--workdir"]],
  ["entrypoint", ["--entrypoint"]],
  ["hostname", ["-h", "--hostname"]],
  ["project", ["--project"]],
  // Root in a VM has all capabilities.
  ["", ["--cap-add"]],
];
const LISTS = ["env", "ports", "volumes", "labels"];
/** The field of each option without a value. The others change nothing for a VM that the console runs. */
const FLAGS: [string, string[]][] = [
  ["rm", ["--rm"]],
  ["tty", ["-t", "--tty", "-i", "--interactive"]],
  ["publishAll", ["-P", "--publish-all"]],
  ["", ["-d", "--detach", "--init", "--privileged"]],
];

const fieldOf = (table: typeof FIELDS, option: string) => table.find(([, all]) => all.includes(option))?.[0];

const QUOTED = /\\.|'[^']*'|"(?:\\.|[^"\\])*"/gs;

/** Unlike a shell, shlex keeps the backslash before these characters within double quotes. */
const unescaped = (part: string) =>
  part.startsWith('"') ? part.replace(/\\(.)/gs, (both, next) => ("$`".includes(next) ? next : both)) : part;

function wordsOf(line: string): string[] {
  const whole = line
    .replace(/[ \t][\\`^][ \t]*\r?\n/g, " ")
    .trim()
    .replace(/^[$#>] /, "");
  const unquoted = whole.replace(QUOTED, (part) =>
    part.startsWith('"') ? `"${part.replace(/\\.|[^$`\w{(]/gs, "")}"` : "'",
  );
  const variable = /\$[\w{(][^\s:"]*|`/.exec(unquoted)?.[0];
  if (variable) throw new Error(`only a shell can expand ${variable}. Write its value instead`);
  if (/[;&|<>\n]/.test(unquoted)) throw new Error("this is more than one command. Paste only docker run");
  if (/\s#/.test(unquoted)) throw new Error("the line has a comment. Remove it");
  try {
    return split(whole.replace(QUOTED, unescaped));
  } catch {
    throw new Error("a quotation mark is not closed");
  }
}

function converted(field: string, value: string): string {
  if (LISTS.includes(field) && value.includes("\n"))
    throw new Error("the form takes no value with a line break");
  if (field === "env" && !value.includes("=")) throw new Error(`${value} has no value. Write ${value}=VALUE`);
  if (field === "entrypoint" && !value)
    throw new Error("the form takes no empty entry point. Use blixard run");
  if (field === "vcpus" && Number(value) > 0) return String(Math.ceil(Number(value)));
  if (field === "restart" && value === "unless-stopped") return "always";
  return field === "network" && value === "bridge" ? "default" : value;
}

/** Throws an error that says what the form cannot take. It never drops an option that has an effect. */
export function parseDockerRun(line: string): Values {
  const words = wordsOf(line);
  const values: Values = {};
  if (words[0] === "sudo") words.shift();
  const program = words.shift() ?? "";
  if (program === "blixard" && words[0] === "-p") values.project = words.splice(0, 2)[1];
  if (words[0] === "container") words.shift();
  if (!["docker", "podman", "nerdctl", "blixard"].includes(program) || words.shift() !== "run") {
    throw new Error("the line must begin with docker run");
  }
  for (let word = words.shift(); word !== undefined; word = words.shift()) {
    if (!word.startsWith("-")) return { ...values, image: word, command: join(words) };
    if (word === "--") continue;
    const [, option = "", rest = ""] = /^(--[^=]+|-.?)(.*)$/s.exec(word) ?? [];
    const [flag, field] = [fieldOf(FLAGS, option), fieldOf(FIELDS, option)];
    if (flag !== undefined) {
      if (flag) values[flag] = /^=(0|f|false)$/i.test(rest) ? "" : "true";
      if (rest && !rest.startsWith("=")) words.unshift(`-${rest}`);
    } else if (field !== undefined) {
      const value = rest ? rest.replace(/^=/, "") : words.shift();
      if (value === undefined) throw new Error(`${option} needs a value`);
      if (field === "network" && values.network)
        throw new Error("the form takes one network. Use blixard run");
      const before = LISTS.includes(field) && values[field] ? `${values[field]}\n` : "";
      if (field) values[field] = before + converted(field, value);
    } else {
      throw new Error(`the form has no field for ${option}. Remove it, or use the line with blixard run`);
    }
  }
  throw new Error("the line has no image");
}
