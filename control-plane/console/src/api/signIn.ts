// Signs in through an OpenID Connect provider. A flow's secret stays in `sessionStorage`, which unlike a cookie is
// private to this origin and tab, so a callback that someone else has started cannot be completed here.

import { Code } from "@connectrpc/connect";
import { toApiError, type ApiError } from "./errors";

/** Where the provider sends the browser. */
export const CALLBACK_PATH = "/ui/sign-in/callback";
const FLOW_ITEM = "gantry.sign-in";

const NOT_STARTED: ApiError = {
  code: Code.Unauthenticated,
  message: "this sign-in was not started in this tab",
  hint: "sign in again",
  reason: "",
  transient: false,
};

/** The response of a route of the gateway that is not gRPC-Web. */
export type Result<T> = { reply: T; error?: undefined } | { error: ApiError };

/** Sends a request to such a route. */
export async function send<T>(path: string, init?: RequestInit): Promise<Result<T>> {
  try {
    const response = await fetch(path, init);
    const reply = await response.json();
    return response.ok ? { reply } : { error: { hint: "", ...reply, reason: "", transient: false } };
  } catch (thrown) {
    return { error: toApiError(thrown) };
  }
}

const post = (body: object) => ({ method: "POST", body: JSON.stringify(body) });

/** Returns the names of the providers. */
export const listProviders = () => send<string[]>("/ui/sign-in/providers");

/** Leaves for the provider's page. Returns why that failed. */
export async function startSignIn(provider: string): Promise<ApiError | undefined> {
  const request = { provider, redirectUri: location.origin + CALLBACK_PATH };
  const started = await send<{ url: string; secret: string }>("/ui/sign-in/start", post(request));
  if (started.error) return started.error;
  const flow = { request: { ...request, secret: started.reply.secret }, view: location.href };
  sessionStorage.setItem(FLOW_ITEM, JSON.stringify(flow));
  location.assign(started.reply.url);
  return undefined;
}

/** Replaces the callback's address with that of the requested view, and exchanges its code for a session. */
export async function finishSignIn(): Promise<Result<{ key: string }>> {
  const query = location.search.slice(1);
  const flow: { request: object; view: string } | null = JSON.parse(sessionStorage.getItem(FLOW_ITEM) ?? "null");
  sessionStorage.removeItem(FLOW_ITEM);
  history.replaceState(null, "", flow?.view ?? "/ui/");
  return flow ? send("/ui/sign-in/finish", post({ ...flow.request, query })) : { error: NOT_STARTED };
}
