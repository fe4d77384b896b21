// Light or dark. By default the console follows the system.

import { computed, effect, signal } from "@preact/signals";

const KEY = "blixard.theme";
const system = matchMedia("(prefers-color-scheme: dark)");
const isSystemDark = signal(system.matches);
const chosen = signal(localStorage.getItem(KEY));

system.addEventListener("change", () => {
  isSystemDark.value = system.matches;
});

export const isDark = computed(() => (chosen.value ? chosen.value === "dark" : isSystemDark.value));

export function toggleTheme(): void {
  const wantsDark = !isDark.value;
  chosen.value = wantsDark === isSystemDark.value ? null : wantsDark ? "dark" : "light";
  if (chosen.value) localStorage.setItem(KEY, chosen.value);
  else localStorage.removeItem(KEY);
}

effect(() => {
  document.documentElement.style.colorScheme = isDark.value ? "dark" : "light";
});
