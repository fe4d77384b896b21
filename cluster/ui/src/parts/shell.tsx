// What surrounds each view: navigation, the choice of a project, and the state of the connection.

import { useEffect, useRef, useState } from "preact/hooks";
import { projects, scope } from "../api/projects";
import { callerIn, may } from "../api/rights";
import { signOut } from "../api/session";
import { link } from "../api/watch";
import { go, href, route } from "../lib/router";
import type { Children } from "./basics";
import { isDark, toggleTheme } from "./theme";

/** The groups of views. Each view has its path, its title, and the right without which it is hidden. */
const MENU: [string, [string, string, string?][]][] = [
  [
    "Cluster",
    [
      ["", "Overview"],
      ["nodes", "Nodes", "node:read"],
      ["events", "Events"],
    ],
  ],
  [
    "Workloads",
    [
      ["vms", "VMs"],
      ["applications", "Applications"],
      ["jobs", "Jobs"],
      ["images", "Images"],
      ["networks", "Networks"],
      ["services", "Services"],
    ],
  ],
  [
    "Data",
    [
      ["volumes", "Volumes"],
      ["backups", "Backups"],
      ["secrets", "Secrets"],
    ],
  ],
  [
    "Access",
    [
      ["tokens", "Tokens", "token:list"],
      ["quotas", "Quotas"],
      ["policies", "Policies", "policy:read"],
      ["audit", "Audit log", "audit:read"],
    ],
  ],
];

export function Logo() {
  return (
    <span class="logo">
      <img src="/ui/icon.svg" alt="" width="24" height="24" />
      Blixard
    </span>
  );
}

function ProjectChoice() {
  const names = new Set([...(projects.value ?? []), scope.value].filter(Boolean));
  // The view of one object belongs to its project, so its list follows.
  const choose = (project: string) => go(href(route.value.parts.slice(0, 1), { project }));
  return (
    <select
      aria-label="Shown project"
      value={scope.value}
      onChange={(event) => choose(event.currentTarget.value)}
    >
      <option value="">All projects</option>
      {[...names].map((name) => (
        <option key={name} value={name}>
          {name}
        </option>
      ))}
    </select>
  );
}

function Menu() {
  const caller = callerIn();
  const own = scope.value || caller?.rights[0]?.projects?.[0];
  const section = route.value.parts[0] === "run" ? "vms" : (route.value.parts[0] ?? "");
  const entry = ([path, title, right]: [string, string, string?]) =>
    (!right || may(right) || may(right, own)) && (
      <a key={path} href={href(path ? [path] : [])} aria-current={path === section ? "page" : undefined}>
        {title}
      </a>
    );
  return (
    <>
      <nav aria-label="Main">
        {MENU.map(([group, entries]) => (
          <div key={group}>
            <span class="group">{group}</span>
            {entries.map(entry)}
          </div>
        ))}
      </nav>
      <div class="account">
        <span>
          {caller && (caller.name ?? "Local user")}
          <span class="faint"> · {caller?.rights.map((it) => it.role).join(", ") || "all rights"}</span>
        </span>
        <div class="row">
          <button type="button" class="quiet" onClick={toggleTheme}>
            {isDark.value ? "Light" : "Dark"} theme
          </button>
          <button type="button" class="quiet" onClick={() => signOut()}>
            Sign out
          </button>
        </div>
      </div>
    </>
  );
}

export function Shell({ children }: Children) {
  const [isMenuOpen, setMenuOpen] = useState(false);
  const main = useRef<HTMLElement>(null);
  const view = route.value.parts.slice(0, 3).join("/");
  const shown = useRef(view);
  useEffect(() => {
    // Keyboards and screen readers continue in the new view.
    if (shown.current !== view) main.current?.focus({ preventScroll: true });
    shown.current = view;
    setMenuOpen(false);
  }, [view]);
  return (
    <div class="shell">
      <header class={`side ${isMenuOpen ? "open" : ""}`}>
        <button type="button" class="skip" onClick={() => main.current?.focus()}>
          Skip to content
        </button>
        <div class="top">
          <Logo />
          <ProjectChoice />
          <button
            type="button"
            class="menu"
            aria-expanded={isMenuOpen}
            onClick={() => setMenuOpen(!isMenuOpen)}
          >
            Menu
          </button>
        </div>
        <Menu />
      </header>
      <main ref={main} tabIndex={-1}>
        {link.value === "lost" && (
          <div class="offline" role="alert">
            <strong>Disconnected.</strong> What you see may be out of date. The console keeps trying to
            reconnect.
          </div>
        )}
        {children}
      </main>
    </div>
  );
}
