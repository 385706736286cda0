// Logs in and out, and probes the server to detect an outage or the end of the session.

import { Code } from "@connectrpc/connect";
import { Access, type WhoAmIResponse } from "@proto/access_pb";
import { createContext, use } from "react";
import { call, SESSION_KEY_HEADER, SESSION_KEY_ITEM, sessionKey } from "./client";
import { recoveries, reportCurrent, reportInterrupted, visible } from "./connection";
import { toApiError, type ApiError } from "./errors";
import { CALLBACK_PATH, finishSignIn, send, type Result } from "./signIn";
import { Store } from "./store";

/** Whether a user is logged in. `error` is why that is unknown, or why the user is not. */
export type Session =
  | { state: "unknown"; error?: ApiError }
  | { state: "anonymous"; error?: ApiError }
  | { state: "active"; user: WhoAmIResponse };

export const session = new Store<Session>({ state: "unknown" });

export const UserContext = createContext<WhoAmIResponse | undefined>(undefined);

/** Returns the user who is logged in. */
export function useUser(): WhoAmIResponse {
  const user = use(UserContext);
  if (!user) throw new Error("useUser is called outside of a session");
  return user;
}

const SESSION_PATH = "/ui/session";
const PROBE_INTERVAL_MS = 5_000;
const PROBE_TIMEOUT_MS = 5_000;

/** Redeems the link in the address, if any, and starts probing. Call it once, before the router reads the address. */
export async function startSession(): Promise<void> {
  addEventListener("hashchange", () => void redeemLink());
  // Another tab has logged in or out.
  addEventListener("storage", ({ key }) => key === SESSION_KEY_ITEM && void checkSession());
  if (!(await redeemLink())) await checkSession();
  const probe = () => visible.get() && session.get().state !== "anonymous" && void checkSession();
  setInterval(probe, PROBE_INTERVAL_MS);
  visible.subscribe(probe);
}

/** Logs in with the code of a one-time link or of a provider's redirect. Returns whether the address had one. */
async function redeemLink(): Promise<boolean> {
  const code = new URLSearchParams(location.hash.slice(1)).get("code");
  const isCallback = location.pathname === CALLBACK_PATH;
  if (!code && !isCallback) return false;
  history.replaceState(null, "", location.pathname + location.search);
  const error = code ? await logIn(code) : await adopt(await finishSignIn());
  if (error) {
    await checkSession();
    if (session.get().state === "anonymous") session.set({ state: "anonymous", error });
  }
  return true;
}

/** Exchanges a token or a one-time code for a session. Returns why that failed. */
export async function logIn(secret: string): Promise<ApiError | undefined> {
  return adopt(await send(SESSION_PATH, { method: "POST", headers: { authorization: `Bearer ${secret}` } }));
}

/** Stores the key of a new session, or returns why there is none. */
async function adopt(opened: Result<{ key: string }>): Promise<ApiError | undefined> {
  if (opened.error) return opened.error;
  localStorage.setItem(SESSION_KEY_ITEM, opened.reply.key);
  await checkSession();
  return undefined;
}

/** Ends the session. The key is deleted even if the server is unreachable, which makes the cookie useless. */
export async function logOut(): Promise<void> {
  const headers = { [SESSION_KEY_HEADER]: sessionKey() };
  localStorage.removeItem(SESSION_KEY_ITEM);
  const signal = AbortSignal.timeout(PROBE_TIMEOUT_MS);
  await fetch(SESSION_PATH, { method: "DELETE", headers, signal }).catch(() => undefined);
  // The next user must not find what this one left in memory, such as the draft of a manifest.
  location.reload();
}

const EXPIRED: ApiError = {
  code: Code.Unauthenticated,
  message: "your session has ended",
  hint: "log in again to continue on this page",
  reason: "",
  transient: false,
};

let lastContactMs = Date.now();

/** Asks the server who is logged in, and updates the session and the staleness. */
export async function checkSession(): Promise<void> {
  const key = sessionKey();
  if (!key) {
    reportCurrent(session);
    if (session.get().state !== "anonymous") session.set({ state: "anonymous" });
    return;
  }
  const startedMs = Date.now();
  try {
    const user = await call(Access.method.whoAmI, {}, { timeoutMs: PROBE_TIMEOUT_MS });
    if (key !== sessionKey()) return;
    lastContactMs = Date.now();
    const next: Session = { state: "active", user };
    if (JSON.stringify(next) !== JSON.stringify(session.get())) session.set(next);
    if (reportCurrent(session)) recoveries.set(recoveries.get() + 1);
  } catch (thrown) {
    if (key === sessionKey() && startedMs >= lastContactMs) probeFailed(toApiError(thrown));
  }
}

function probeFailed(error: ApiError): void {
  if (error.code === Code.Unauthenticated) {
    localStorage.removeItem(SESSION_KEY_ITEM);
    reportCurrent(session);
    session.set({ state: "anonymous", error: EXPIRED });
  } else if (session.get().state === "active") {
    reportInterrupted(session, error.message, lastContactMs);
  } else {
    session.set({ state: "unknown", error });
  }
}
