// The manifest that is being edited. It may contain secrets, so it stays in memory, and only until the user changes.

import { session } from "@/api/session";
import { Store } from "@/api/store";

/** The fields of the form, as typed. */
export interface Draft {
  text: string;
  /** One `NAME=value` per line. */
  variables: string;
  /** Separated by commas or spaces. */
  profiles: string;
  prune: boolean;
}

/** The fields of the API's `ManifestRequest`. */
export interface Request {
  text: string;
  namespace: string;
  variables: Record<string, string>;
  profiles: string[];
  prune: boolean;
}

const EMPTY: Draft = { text: "", variables: "", profiles: "", prune: false };

export const draft = new Store(EMPTY);

const userName = () => {
  const current = session.get();
  return current.state === "active" ? current.user.user : undefined;
};

let owner = userName();
session.subscribe(() => {
  if (userName() !== owner) draft.set(EMPTY);
  owner = userName();
});

/** Changes some fields of the draft. */
export function edit(fields: Partial<Draft>): void {
  draft.set({ ...draft.get(), ...fields });
}

/** Returns the variables, and a message about the first line that is not one. Empty lines and comments are skipped. */
export function parseVariables(text: string): { variables: Record<string, string>; problem?: string } {
  const entries: [string, string][] = [];
  for (const [index, line] of text.split("\n").entries()) {
    if (/^\s*(#|$)/.test(line)) continue;
    const [, name, value = ""] = /^\s*([A-Za-z_]\w*)=(.*)$/s.exec(line) ?? [];
    if (!name) return { variables: {}, problem: `Line ${index + 1} of the variables is not of the form NAME=value.` };
    entries.push([name, value]);
  }
  return { variables: Object.fromEntries(entries) };
}

/** Returns the request for a draft. */
export function toRequest({ text, variables, profiles, prune }: Draft, namespace: string): Request {
  return {
    text,
    namespace: namespace.trim(),
    variables: parseVariables(variables).variables,
    profiles: profiles.split(/[\s,]+/).filter(Boolean),
    prune,
  };
}
