// Asks the server what the user may do, so that nothing else is offered. The server still checks every call.

import { Access } from "@proto/access_pb";
import { call } from "./client";
import { useSource } from "./query";
import { session, useUser } from "./session";

/** A permission, as in the table of docs/design/access-control.md. No namespace means cluster-wide. */
export interface Permission {
  verb: string;
  resource: string;
  namespace?: string;
  name?: string;
  apiGroup?: string;
}

/** How long a decision is reused, and thus how long a changed role can take to show. */
const DECISION_LIFETIME_MS = 60_000;

/** The number of the user's namespaces that are searched for a permission. */
const NAMESPACES_MAX = 20;

const decisions = new Map<string, { expiresMs: number; allowed: Promise<boolean> }>();
session.subscribe(() => decisions.clear());

function review(permission: Permission): Promise<boolean> {
  const { verb, resource, namespace = "", name = "", apiGroup = "" } = permission;
  const key = JSON.stringify([verb, resource, namespace, name, apiGroup]);
  const known = decisions.get(key);
  if (known && known.expiresMs > Date.now()) return known.allowed;
  const allowed = call(Access.method.reviewAccess, permission).then((reply) => reply.allowed);
  decisions.set(key, { expiresMs: Date.now() + DECISION_LIFETIME_MS, allowed });
  allowed.catch(() => decisions.delete(key));
  return allowed;
}

/** Returns whether the user has the permission; undefined until that is known. */
export function useCan(verb: string, resource: string, namespace = "", name = ""): boolean | undefined {
  return useAllowed({ verb, resource, namespace, name });
}

/** Like `useCan`, for any API group. */
export function useAllowed(permission: Permission): boolean | undefined {
  return useSource<boolean>(JSON.stringify(permission), {}, async ({ emit }) => emit(await review(permission))).data;
}

/** Where a permission holds. */
export interface Scope {
  everywhere: boolean;
  /** The namespaces in which it holds, unless it holds everywhere. */
  namespaces: string[];
}

/** Returns where the user has each of the permissions; undefined until that is known. */
export function useScopes(permissions: Permission[]): Scope[] | undefined {
  const candidates = useUser().namespaces.slice(0, NAMESPACES_MAX);
  const scopeOf = async (permission: Permission): Promise<Scope> => {
    if (await review(permission)) return { everywhere: true, namespaces: [] };
    const allowed = await Promise.all(candidates.map((namespace) => review({ ...permission, namespace })));
    return { everywhere: false, namespaces: candidates.filter((_, index) => allowed[index]) };
  };
  const key = JSON.stringify([permissions, candidates]);
  return useSource<Scope[]>(key, {}, async ({ emit }) => emit(await Promise.all(permissions.map(scopeOf)))).data;
}
