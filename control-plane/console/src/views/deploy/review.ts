// The steps from a text to an applied manifest.
//
// **Invariant:** only a request that was planned is applied, and only while planning it again gives the same changes.

import { toJsonString } from "@bufbuild/protobuf";
import { ManifestChangeSchema, Manifests, type ManifestReply } from "@proto/manifests_pb";
import { useEffect, useState } from "react";
import { call } from "@/api/client";
import { toApiError, type ApiError } from "@/api/errors";
import { useQuery } from "@/api/query";
import type { Request } from "./draft";

/** `replanned`: the cluster changed after the plan, so nothing was applied. */
export type Step = "checked" | "planned" | "replanned" | "applied";

/** What the server has replied to the current request. */
export interface Review {
  /** Undefined while the text is empty or not checked yet. */
  result?: { step: Step; reply: ManifestReply };
  /** The latest check, which may be of an earlier text. */
  lastCheck?: ManifestReply;
  error?: ApiError;
  /** The error is that of an apply that was sent, so any part of the manifest may have been applied. */
  isUncertain?: boolean;
  running?: "plan" | "apply";
  plan: () => Promise<void>;
  apply: () => Promise<void>;
}

const CHECK_DELAY_MS = 300;

/** Kubernetes objects are written one by one, and there may be 500. */
const TIMEOUT = { timeoutMs: 120_000 };

type Outcome = Pick<Review, "result" | "error" | "isUncertain"> & { request: Request };

/** An apply whose result is unknown. */
class Interrupted extends Error {}

/** Checks `request` whenever its identity changes, which also discards the plan. */
export function useReview(request: Request): Review {
  const settled = useSettled(request);
  const check = useQuery(Manifests.method.check, settled.text.trim() ? settled : null, { keepPrevious: true });
  const [outcome, setOutcome] = useState<Outcome>();
  const [running, setRunning] = useState<Review["running"]>();
  const current = outcome?.request === request ? outcome : undefined;
  const isChecked = settled === request && !check.loading;
  const checked = isChecked && check.data ? { step: "checked" as const, reply: check.data } : undefined;
  const run = async (action: "plan" | "apply", perform: () => Promise<Review["result"]>) => {
    setRunning(action);
    const failed = (thrown: unknown) =>
      thrown instanceof Interrupted
        ? { error: toApiError(thrown.cause), isUncertain: true }
        : { error: toApiError(thrown) };
    setOutcome({ request, ...(await perform().then((result) => ({ result }), failed)) });
    setRunning(undefined);
  };
  return {
    result: current?.result ?? checked,
    lastCheck: check.data,
    error: current ? current.error : isChecked ? check.error : undefined,
    isUncertain: current?.isUncertain,
    running,
    plan: () =>
      run("plan", async () => ({ step: "planned", reply: await call(Manifests.method.plan, request, TIMEOUT) })),
    apply: () => run("apply", () => applyAsPlanned(request, current?.result?.reply)),
  };
}

async function applyAsPlanned(request: Request, plan: ManifestReply | undefined): Promise<Review["result"]> {
  const reply = await call(Manifests.method.plan, request, TIMEOUT);
  const isSame = plan && changesAsText(plan) === changesAsText(reply);
  if (!reply.ok || !isSame) return { step: "replanned", reply };
  try {
    return { step: "applied", reply: await call(Manifests.method.apply, request, TIMEOUT) };
  } catch (cause) {
    throw toApiError(cause).transient ? new Interrupted("the apply was interrupted", { cause }) : cause;
  }
}

/** Returns `value` once it has stopped changing. */
function useSettled<T>(value: T): T {
  const [settled, setSettled] = useState(value);
  useEffect(() => {
    const timer = setTimeout(() => setSettled(value), CHECK_DELAY_MS);
    return () => clearTimeout(timer);
  }, [value]);
  return settled;
}

/** Serializes the changes for comparison. `equals` of the Protobuf library would add its code to the largest view. */
function changesAsText(reply: ManifestReply): string {
  return reply.changes.map((change) => toJsonString(ManifestChangeSchema, change)).join("\n");
}
