// Numbers, times and commands as text.

import { quote } from "shlex";

export function bytes(count: number): string {
  const power = Math.min(4, Math.max(0, Math.floor(Math.log2(count) / 10)));
  const value = count / 1024 ** power;
  return `${+value.toFixed(value < 10 && power ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function mib(count: number): string {
  return bytes(count * 2 ** 20);
}

export function duration(ms: number): string {
  if (ms < 1000) return `${+ms.toFixed(ms < 10 ? 1 : 0)} ms`;
  if (ms < 60_000) return `${+(ms / 1000).toFixed(ms < 10_000 ? 1 : 0)} s`;
  if (ms < 7_200_000) return `${Math.floor(ms / 60_000)} min`;
  return ms < 172_800_000 ? `${Math.floor(ms / 3_600_000)} h` : `${Math.floor(ms / 86_400_000)} days`;
}

export function count(number: number, one: string, many = `${one}s`): string {
  return `${number.toLocaleString("en")} ${number === 1 ? one : many}`;
}

/** Some names of a list, and how many others it has. */
export function some(names: string[], most = 10): string {
  const rest = names.length - most;
  return names.slice(0, most).join(", ") + (rest > 0 ? ` and ${rest.toLocaleString("en")} more` : "");
}

/** A message of the API as a sentence. */
export function sentence(text: string): string {
  const capital = /^blixard /.test(text) ? text : text.charAt(0).toUpperCase() + text.slice(1);
  return /[.?!]$|blixard /.test(text) ? capital : `${capital}.`;
}

type Word = string | false | undefined | null;

/**
 * A line for a POSIX shell. Words that are false or absent are left out. It also names the project `default`,
 * because the user's shell may have another one in BLIXARD_PROJECT.
 */
export function command(project: string, ...words: (Word | Word[])[]): string {
  const option = project ? ["-p", project] : [];
  const all = ["blixard", ...option, ...words.flat()].filter((word) => typeof word === "string");
  return all.map(quote).join(" ");
}

/** An option once for each of its values that is not empty. */
export function option(name: string, values: Word | Word[]): string[] {
  return [values].flat().flatMap((value) => (value ? [name, value] : []));
}

/** Text of a guest without the sequences that only a terminal understands. */
export function plain(text: string): string {
  return text.replace(
    // biome-ignore lint/suspicious/noControlCharactersInRegex: these characters are what is removed
    /\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b\n]*(?:\x07|\x1b\\)|[\0-\x08\x0b-\x1f\x7f]/g,
    "",
  );
}
