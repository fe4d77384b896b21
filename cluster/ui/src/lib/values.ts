// Reads the fields of forms. They take what the options of the command line take.

import { split } from "shlex";
import { wrongField } from "../api/failure";
import type { Mount, Port } from "../api/schema";

/** The text of each field. A checkbox is `true` or empty. */
export type Values = Record<string, string | undefined>;

export function text(values: Values, field: string): string | undefined {
  return values[field]?.trim() || undefined;
}

export function lines(values: Values, field: string): string[] {
  return (values[field] ?? "").split(/\r?\n/).flatMap((line) => (line.trim() ? line.trimStart() : []));
}

/** The items of a list with commas, spaces or line breaks. */
export function list(values: Values, field: string): string[] {
  return (values[field] ?? "").split(/[\s,]+/).filter(Boolean);
}

export function words(values: Values, field: string): string[] {
  try {
    return split(values[field] ?? "");
  } catch {
    throw wrongField(field, "a quotation mark is not closed");
  }
}

export function whole(values: Values, field: string): number | undefined {
  const given = text(values, field);
  if (given && !/^\d{1,15}$/.test(given)) throw wrongField(field, "a whole number is needed");
  return given ? Number(given) : undefined;
}

export function sizeMib(values: Values, field: string): number | undefined {
  const given = text(values, field);
  if (!given) return undefined;
  const [, number, unit] = /^(\d+(?:\.\d+)?) *([kmgt])(?:i?b|i)?$/i.exec(given) ?? [];
  if (!unit) throw wrongField(field, "a size with a unit is needed, such as 512M or 2G");
  return Math.ceil(Number(number) * 1024 ** ("kmgt".indexOf(unit.toLowerCase()) - 1));
}

/** A size in the form that `sizeMib` and the command line read. */
export function sizeText(mib: number | null | undefined): string {
  return mib == null ? "" : mib % 1024 || !mib ? `${mib}M` : `${mib / 1024}G`;
}

/** Lines `NAME=VALUE`. A label may also be a name alone. */
export function pairs(values: Values, field: string, needsValue = true): Record<string, string> {
  const pair = (line: string) => {
    const index = line.indexOf("=");
    if (index === 0 || (index < 0 && needsValue)) throw wrongField(field, `"${line}" is not NAME=VALUE`);
    return index < 0 ? [line.trim(), ""] : [line.slice(0, index), line.slice(index + 1)];
  };
  return Object.fromEntries(lines(values, field).map(pair));
}

/** The lines for `pairs`. A value with a line break cannot be edited there, so it is left out. */
export function pairsText(all: Record<string, string> = {}): string {
  const editable = Object.entries(all).filter(([, value]) => !/[\r\n]/.test(value));
  return editable.map(([name, value]) => `${name}=${value}`).join("\n");
}

/** Their lines, without those that the user has taken out of the old ones, and with those that the user has added. */
export function merged(old = "", mine = "", theirs = ""): string {
  const [was, now] = [old.split("\n"), mine.split("\n")];
  const kept = theirs.split("\n").filter((line) => now.includes(line) || !was.includes(line));
  return [...new Set([...kept, ...now.filter((line) => !was.includes(line))])].filter(Boolean).join("\n");
}

const PORT = /^(?:(?:(\[[^\]]+\]|[^:]*):)?(?:(\d+)(?:-(\d+))?)?:)?(\d+)(?:-(\d+))?(?:\/(tcp|udp))?$/i;

export function ports(values: Values, field: string): Port[] {
  return list(values, field).map((given) => {
    const [, address, host, hostLast, vm, vmLast, protocol] = PORT.exec(given) ?? [];
    const length = (first?: string, last?: string) => (last ? Number(last) - Number(first) + 1 : 1);
    const [hosts, count] = [length(host, hostLast), length(vm, vmLast)];
    const isPossible = [host, hostLast, vm, vmLast].every((port) => Number(port ?? 0) <= 65535);
    if (!vm || !isPossible || hosts < 1 || count < 1 || (host && count > 1 && hosts !== count)) {
      throw wrongField(field, `"${given}" is not a port such as 80, 8080:80 or 127.0.0.1:53:53/udp`);
    }
    return {
      address: address?.replace(/^\[|\]$/g, "") || undefined,
      host: Number(host ?? 0),
      vm: Number(vm),
      count,
      choice: count === 1 && hosts > 1 ? hosts : undefined,
      protocol: protocol?.toLowerCase() === "udp" ? "udp" : "tcp",
    };
  });
}

export function mounts(values: Values, field: string): Mount[] {
  return lines(values, field).map((line) => {
    if (/^[./~]/.test(line)) {
      throw wrongField(field, `"${line}" is a path, which only blixard run can mount. Use NAME:/PATH`);
    }
    const [, volume, path, mode] = /^([^:]+):(\/[^:]*)(?::(ro|rw))?$/.exec(line.trim()) ?? [];
    if (!volume || !path) throw wrongField(field, `"${line}" is not NAME:/PATH or NAME:/PATH:ro`);
    return { volume, path, read_only: mode === "ro" };
  });
}
