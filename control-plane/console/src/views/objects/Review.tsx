// The review of an edited Kubernetes object, which is loaded when an edit begins.

import type { ManifestReply, TextRange } from "@proto/manifests_pb";
import { Pencil } from "lucide-react";
import type { ApiError } from "@/api/errors";
import { Button } from "@/components/Button";
import { Empty, ErrorNotice, Notice } from "@/components/States";
import { Changes, Diagnostics, summarize } from "../deploy/Results";

/** The response to a dry run or a write of `text`. */
export interface Outcome {
  text: string;
  reply?: ManifestReply;
  error?: ApiError;
}

interface ReviewProps {
  /** That of the current text. */
  outcome: Outcome | undefined;
  busy: boolean;
  isDirty: boolean;
  onSend: (dryRun: boolean) => void;
  onReveal: (range: TextRange) => void;
}

export default function Review({ outcome, busy, isDirty, onSend, onReveal }: ReviewProps) {
  const isReviewed = Boolean(outcome?.reply?.ok && summarize(outcome.reply.changes, false));
  return (
    <section className="card tool" aria-label="Review">
      <header className="tool-bar">
        <h2>Review</h2>
        <div className="row push">
          <Button variant="primary" busy={busy} disabled={!isDirty} onClick={() => onSend(!isReviewed)}>
            {isReviewed ? "Save" : "Review changes"}
          </Button>
        </div>
      </header>
      <div className="review" tabIndex={0} role="group" aria-label="Problems and changes">
        <div className="verdict" role="status">
          {outcome && <Verdict {...outcome} />}
        </div>
        {outcome?.reply && <Diagnostics diagnostics={outcome.reply.diagnostics} onReveal={onReveal} />}
        {outcome?.reply && <Changes reply={outcome.reply} isApplied={false} />}
        {!outcome && (
          <Empty icon={Pencil} title="Edit the text">
            Nothing changes until you have reviewed and saved it. What others change meanwhile in other fields is kept.
          </Empty>
        )}
      </div>
    </section>
  );
}

function Verdict({ reply, error }: Outcome) {
  if (error?.transient) {
    return (
      <Notice tone="warn" title={error.message}>
        A save may or may not have been made. Review the changes again to see what remains.
      </Notice>
    );
  }
  if (error) return <ErrorNotice error={error} />;
  if (!reply?.ok) return <Notice tone="bad" title="The cluster refuses this change" />;
  return (
    <Notice title={summarize(reply.changes, false) ? "The cluster accepts this change" : "This changes nothing"} />
  );
}
