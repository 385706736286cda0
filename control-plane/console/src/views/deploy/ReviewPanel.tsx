// The panel next to the editor: what is wrong with the manifest, what it would change, and the next step.

import { Change_Action as Action } from "@proto/cluster_pb";
import {
  ManifestDiagnostic_Severity as Severity,
  type ManifestChange,
  type ManifestReply,
  type TextRange,
} from "@proto/manifests_pb";
import { CircleCheck, ListChecks, Rocket } from "lucide-react";
import { useState } from "react";
import { Button, LinkButton } from "@/components/Button";
import { ConfirmDialog } from "@/components/Dialog";
import { Empty, ErrorNotice, Loading, Notice } from "@/components/States";
import { capitalize, plural } from "@/format";
import { paths } from "@/paths";
import { Changes, Diagnostics, summarize } from "./Results";
import type { Review, Step } from "./review";

interface PanelProps {
  review: Review;
  isEmpty: boolean;
  /** A problem of the form, which prevents planning. */
  problem: string | undefined;
  onReveal: (range: TextRange) => void;
}

/** Shows a review, and offers to plan or to apply. */
export function ReviewPanel({ review, isEmpty, problem, onReveal }: PanelProps) {
  const { error, lastCheck } = review;
  const result = review.result ?? (lastCheck && { step: "checked" as const, reply: lastCheck });
  const shown = isEmpty || problem ? undefined : result;
  return (
    <section className="card tool" aria-label="Review">
      <header className="tool-bar">
        <h2>{shown?.step === "applied" ? "Result" : shown && shown.step !== "checked" ? "Plan" : "Review"}</h2>
        <div className="row push">
          <Actions review={review} canPlan={!isEmpty && !problem} />
        </div>
      </header>
      <div className="review" tabIndex={0} role="group" aria-label="Problems and changes">
        <div className="verdict" role="status">
          {problem && <Notice tone="bad" title={problem} />}
          {review.isUncertain && (
            <Notice tone="warn" title="The apply was interrupted">
              All, some or none of the changes may have been made. Plan again to see what remains.
            </Notice>
          )}
          {error ? <ErrorNotice error={error} /> : shown && <Verdict {...shown} />}
        </div>
        {shown && <Diagnostics diagnostics={shown.reply.diagnostics} onReveal={onReveal} />}
        {shown && <Changes reply={shown.reply} isApplied={shown.step === "applied"} />}
        {!shown && !isEmpty && !problem && !error && <Loading background />}
        {isEmpty && (
          <Empty icon={ListChecks} title="Nothing to review yet">
            The manifest is checked while you type. Nothing changes until you have seen the plan and applied it.
          </Empty>
        )}
        {shown?.step === "checked" && shown.reply.ok && shown.reply.diagnostics.length === 0 && !error && (
          <Empty icon={CircleCheck} tone="ok" title="No problems found">
            Plan the manifest to see what it would change.
          </Empty>
        )}
      </div>
    </section>
  );
}

function Verdict({ step, reply }: { step: Step; reply: ManifestReply }) {
  const isApplied = step === "applied";
  const summary = summarize(reply.changes, isApplied);
  if (!reply.ok) {
    const errors = plural(reply.diagnostics.filter(({ severity }) => severity !== Severity.WARNING).length, "error");
    const effect = isApplied && summary ? `It was applied in part: ${summary}.` : "Nothing was changed.";
    return (
      <Notice tone="bad" title={`The manifest has ${errors}`}>
        {step !== "checked" && effect}
      </Notice>
    );
  }
  if (step === "checked") return null;
  if (step === "replanned") {
    return (
      <Notice tone="warn" title="The cluster has changed since the plan">
        Nothing was applied. Review this new plan, and apply again.
      </Notice>
    );
  }
  const [namespace, ...others] = reply.namespaces;
  const place =
    namespace && `In ${others.length > 0 ? "the namespaces" : "the namespace"} ${reply.namespaces.join(", ")}.`;
  if (!isApplied) return <Notice title={summary || "Nothing would change"}>{place}</Notice>;
  const link = namespace && (
    <LinkButton small href={others.length > 0 ? "/applications" : paths.application(namespace)}>
      Open the application
    </LinkButton>
  );
  return (
    <Notice tone="ok" title={`Applied: ${summary || "nothing changed"}`} actions={link}>
      {place}
    </Notice>
  );
}

function Actions({ review, canPlan }: { review: Review; canPlan: boolean }) {
  const { result, running, plan, apply } = review;
  const [isAsking, setAsking] = useState(false);
  const planned =
    canPlan && result?.reply.ok && (result.step === "planned" || result.step === "replanned")
      ? result.reply
      : undefined;
  const deletions = planned?.changes.filter(({ action }) => action === Action.DELETE) ?? [];
  return (
    <>
      <Button
        icon={ListChecks}
        variant={planned || result?.step === "applied" ? "default" : "primary"}
        disabled={!canPlan || running === "apply"}
        busy={running === "plan"}
        onClick={plan}
      >
        Plan
      </Button>
      <Button
        icon={Rocket}
        variant={planned ? "primary" : "default"}
        disabled={!planned || running === "plan"}
        busy={running === "apply"}
        onClick={deletions.length > 0 ? () => setAsking(true) : apply}
      >
        Apply
      </Button>
      {isAsking && <DeletionDialog deletions={deletions} onConfirm={apply} onClose={() => setAsking(false)} />}
    </>
  );
}

function DeletionDialog({
  deletions,
  onConfirm,
  onClose,
}: {
  deletions: ManifestChange[];
  onConfirm: () => void;
  onClose: () => void;
}) {
  return (
    <ConfirmDialog
      danger
      title={`Delete ${plural(deletions.length, "object")}?`}
      label="Delete and apply"
      onConfirm={async () => onConfirm()}
      onClose={onClose}
    >
      <p>Deleting a service stops its replicas. Its volumes are kept.</p>
      <ul>
        {deletions.map(({ kind, namespace, name }) => (
          <li key={`${kind} ${name}`}>
            {capitalize(kind)} <strong>{`${namespace}/${name}`}</strong>
          </li>
        ))}
      </ul>
    </ConfirmDialog>
  );
}
