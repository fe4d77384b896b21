// The small pieces of the design system.

import { signal } from "@preact/signals";
import type { ComponentChildren } from "preact";
import { useEffect, useState } from "preact/hooks";
import { duration } from "../lib/format";
import type { Tone } from "../lib/vmState";

export type Children = { children?: ComponentChildren };

export function Badge({ tone, children }: { tone: Tone } & Children) {
  return <span class={`badge ${tone}`}>{children}</span>;
}

export function Page(
  props: {
    title: string;
    above?: ComponentChildren;
    beside?: ComponentChildren;
    actions?: ComponentChildren;
  } & Children,
) {
  useEffect(() => {
    document.title = `${props.title} · Blixard`;
  }, [props.title]);
  return (
    <>
      <header class="page-head">
        <div>
          {props.above && <div class="above">{props.above}</div>}
          <div class="row">
            <h1>{props.title}</h1>
            {props.beside}
          </div>
        </div>
        <div class="row">{props.actions}</div>
      </header>
      {props.children}
    </>
  );
}

export function Section({
  title,
  actions,
  children,
}: { title: string; actions?: ComponentChildren } & Children) {
  return (
    <section>
      <div class="section-head">
        <h2>{title}</h2>
        <div class="row">{actions}</div>
      </div>
      {children}
    </section>
  );
}

/** Names with values. A fact without a value is left out. */
export function Facts({ facts }: { facts: [string, ComponentChildren][] }) {
  return (
    <dl class="facts card">
      {facts.map(
        ([name, value]) =>
          (value || value === 0) && (
            <div key={name}>
              <dt>{name}</dt>
              <dd>{value}</dd>
            </div>
          ),
      )}
    </dl>
  );
}

export function Meter(props: {
  label: string;
  used: number;
  all: number;
  text: string;
  isProgress?: boolean;
}) {
  const share = props.all ? Math.min(1, props.used / props.all) : 0;
  const tone = props.isProgress ? "busy" : share > 0.95 ? "bad" : share > 0.8 ? "warn" : "good";
  return (
    <div class="meter">
      <span>{props.label}</span>
      <span>{props.text}</span>
      <div class="track">{share > 0 && <div class={tone} style={{ width: `${share * 100}%` }} />}</div>
    </div>
  );
}

const now = signal(Date.now());
setInterval(() => {
  now.value = Date.now();
}, 5000);

export function Time({ ms }: { ms?: number | null }) {
  if (!ms) return <span class="faint">–</span>;
  const passed = Math.max(now.value, Date.now()) - ms;
  const length = duration(Math.round(Math.abs(passed) / 1000) * 1000);
  const text = Math.abs(passed) < 5000 ? "just now" : passed > 0 ? `${length} ago` : `in ${length}`;
  return <time title={new Date(ms).toLocaleString()}>{text}</time>;
}

/** Text to copy, usually a command line. */
export function Copyable({ text, label = "Command line" }: { text: string; label?: string }) {
  const [copied, setCopied] = useState("");
  const copy = () => navigator.clipboard.writeText(text).then(() => setCopied(text));
  return (
    <figure class="copyable" aria-label={label}>
      <code>{text.length > 2000 ? `${text.slice(0, 2000)}…` : text}</code>
      <button type="button" class="quiet" onClick={copy}>
        {copied === text ? "Copied" : "Copy"}
      </button>
    </figure>
  );
}

/** A long text that scrolls. */
export function Output({ label, text }: { label: string; text: string }) {
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: it must scroll by keyboard
    <section class="output" aria-label={label} tabIndex={0}>
      <pre>{text}</pre>
    </section>
  );
}

export function Note({ tone, title, children }: { tone: Tone; title?: string } & Children) {
  return (
    <div class={`note ${tone}`} role={tone === "bad" ? "alert" : "status"}>
      {title && <strong>{title}</strong>}
      {children}
    </div>
  );
}

export function Tabs({
  label,
  tabs,
}: {
  label: string;
  tabs: { title: string; url: string; isOpen: boolean }[];
}) {
  return (
    <nav class="tabs" aria-label={label}>
      {tabs.map((tab) => (
        <a key={tab.title} href={tab.url} aria-current={tab.isOpen ? "page" : undefined}>
          {tab.title}
        </a>
      ))}
    </nav>
  );
}
