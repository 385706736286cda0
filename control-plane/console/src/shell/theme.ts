// The colour theme: that of the system until the user chooses the other one.

import { Store, useStore } from "@/api/store";

export type Theme = "light" | "dark";

const THEME_ITEM = "gantry.theme";
const prefersDark = matchMedia("(prefers-color-scheme: dark)");
const systemTheme = (): Theme => (prefersDark.matches ? "dark" : "light");
const theme = new Store<Theme>(document.documentElement.dataset.theme === "dark" ? "dark" : "light");

function apply(next: Theme): void {
  document.documentElement.dataset.theme = next;
  theme.set(next);
}

prefersDark.addEventListener("change", () => {
  if (localStorage.getItem(THEME_ITEM) === null) apply(systemTheme());
});

/** Switches to the other theme. Switching to the system's theme follows the system again. */
export function toggleTheme(): void {
  const next = theme.get() === "dark" ? "light" : "dark";
  if (next === systemTheme()) localStorage.removeItem(THEME_ITEM);
  else localStorage.setItem(THEME_ITEM, next);
  apply(next);
}

/** Returns the current theme, for a canvas that must be drawn again when it changes. */
export function useTheme(): Theme {
  return useStore(theme);
}

/** Returns the current value of a variable of styles/tokens.css, such as `--accent`. */
export function cssVariable(name: string): string {
  return getComputedStyle(document.documentElement).getPropertyValue(name).trim();
}
