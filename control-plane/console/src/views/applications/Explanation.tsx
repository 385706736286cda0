// The answer of `gantry explain` for a service or a replica.

import { Cluster, type ExplainReply } from "@proto/cluster_pb";
import { SummaryCondition, type SummaryStatus } from "@proto/summaries_pb";
import { useEffect, useState, type ReactNode } from "react";
import { useQuery } from "@/api/query";
import { toneOf } from "@/components/Badge";
import { Button } from "@/components/Button";
import { Dialog } from "@/components/Dialog";
import { Prose } from "@/components/Prose";
import { Loaded, Notice } from "@/components/States";
import { capitalize } from "@/format";
import { NextSteps } from "../actions/NextSteps";

/** A service or a replica. */
interface Subject {
  namespace: string;
  /** A service's name or a replica's id. */
  object: string;
  /** The name to display. */
  name: string;
  status: SummaryStatus | undefined;
}

/** An explanation evaluates every node, so it is rarely repeated while the status stays the same. */
const REFRESH_MS = 30_000;

/** A changed status is explained again once it has lasted this long. */
const SETTLE_MS = 500;

/** The number of reasons that a notice lists; its dialog has all. */
const NOTICE_REASONS_MAX = 4;

/** Returns whether an object is impaired. */
export function isProblem(status: SummaryStatus | undefined): boolean {
  return status?.condition === SummaryCondition.DEGRADED || status?.condition === SummaryCondition.FAILED;
}

/** Returns whether an object is impaired or not yet as desired. */
export function isUnsettled(status: SummaryStatus | undefined): boolean {
  return isProblem(status) || status?.condition === SummaryCondition.PROGRESSING;
}

function useExplanation({ namespace, object, status }: Subject) {
  const query = useQuery(Cluster.method.explain, { namespace, object }, { refreshMs: REFRESH_MS });
  const situation = `${status?.label} ${status?.reason}`;
  const [first] = useState(situation);
  useEffect(() => {
    if (!query.data && situation === first) return;
    const timer = setTimeout(query.refresh, SETTLE_MS);
    return () => clearTimeout(timer);
  }, [situation]);
  return query;
}

/** Shows the explanation in place. Until it arrives, the reason of the status stands in. */
export function ExplanationNotice({ title, ...subject }: Subject & { title?: ReactNode }) {
  const { data, error } = useExplanation(subject);
  const summary = data?.summary ?? (subject.status?.reason || subject.status?.label || "");
  const isCut = (data?.reasons.length ?? 0) > NOTICE_REASONS_MAX;
  return (
    <Notice
      tone={toneOf(subject.status)}
      title={
        title ? (
          <>
            {title}: {summary}
          </>
        ) : (
          capitalize(summary)
        )
      }
      actions={isCut && <ExplainButton {...subject} label="All reasons" />}
    >
      {data && <Reasons reply={data} limit={NOTICE_REASONS_MAX} />}
      {error && `No explanation is available: ${error.message}`}
    </Notice>
  );
}

/** Opens the explanation in a dialog. It is offered while the object is unsettled. */
export function ExplainButton({ label = "Why?", ...subject }: Subject & { label?: string }) {
  const [isOpen, setOpen] = useState(false);
  return (
    <>
      {isUnsettled(subject.status) && (
        <Button small aria-label={`${label} Explain ${subject.name}`} title="" onClick={() => setOpen(true)}>
          {label}
        </Button>
      )}
      {isOpen && <ExplanationDialog {...subject} onClose={() => setOpen(false)} />}
    </>
  );
}

function ExplanationDialog({ onClose, ...subject }: Subject & { onClose: () => void }) {
  const query = useExplanation(subject);
  return (
    <Dialog wide title={subject.name} onClose={onClose}>
      <Loaded query={query} rows={3}>
        {(reply) => (
          <Notice tone={toneOf(subject.status)} title={capitalize(reply.summary)}>
            <Reasons reply={reply} />
          </Notice>
        )}
      </Loaded>
      <footer className="dialog-footer">
        <Button onClick={onClose}>Close</Button>
      </footer>
    </Dialog>
  );
}

function Reasons({ reply: { summary, reasons, hint, remedies }, limit }: { reply: ExplainReply; limit?: number }) {
  const further = reasons.filter((reason) => !summary.endsWith(reason)).slice(0, limit);
  return (
    <div className="reasons">
      {further.length > 0 && (
        <ul>
          {further.map((reason, index) => (
            <li key={index}>{reason}</li>
          ))}
        </ul>
      )}
      {hint && (
        <p>
          <strong>Next step:</strong> <Prose text={hint} />
        </p>
      )}
      <NextSteps remedies={remedies} />
    </div>
  );
}
