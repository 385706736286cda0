// The difference between the specs of two revisions, line by line.

import { Summaries, type ServiceSummary } from "@proto/summaries_pb";
import { diffLines } from "diff";
import { Equal, UnfoldVertical } from "lucide-react";
import { useMemo, useState } from "react";
import { useQuery } from "@/api/query";
import { Empty, Loaded } from "@/components/States";
import { plural } from "@/format";
import "./history.css";

/** Unchanged lines that stay visible next to a change. */
const CONTEXT_LINES = 3;

/** Texts that take longer to compare are shown as replaced entirely. */
const COMPARISON_MS_MAX = 300;

/** The changes from revision `from` to `to`. Without `from`, the whole spec of `to`. */
export default function RevisionDiff({ service, from, to }: { service: ServiceSummary; from?: number; to: number }) {
  const request = { namespace: service.namespace, service: service.name };
  const before = useQuery(Summaries.method.getRevisionText, from ? { ...request, revision: from } : null);
  const after = useQuery(Summaries.method.getRevisionText, { ...request, revision: to });
  return (
    <Loaded query={after}>
      {({ text }) =>
        from ? <Loaded query={before}>{(old) => <Diff before={old.text} after={text} />}</Loaded> : <Text text={text} />
      }
    </Loaded>
  );
}

const linesOf = (text: string) => text.replace(/\n$/, "").split("\n");

function Text({ text }: { text: string }) {
  return (
    <div className="diff mono">
      <Lines lines={linesOf(text)} />
    </div>
  );
}

function Diff({ before, after }: { before: string; after: string }) {
  const replaced = [
    { value: before, added: false, removed: true },
    { value: after, added: true, removed: false },
  ];
  const parts = useMemo(() => diffLines(before, after, { timeout: COMPARISON_MS_MAX }) ?? replaced, [before, after]);
  if (before === after) return <Empty icon={Equal} title="The specs are the same" />;
  return (
    <div className="diff mono">
      {parts.map(({ value, added, removed }, index) => {
        const lines = linesOf(value);
        if (added || removed) return <Lines key={index} lines={lines} as={added ? "ins" : "del"} />;
        const [head, tail] = [index > 0 ? CONTEXT_LINES : 0, index < parts.length - 1 ? CONTEXT_LINES : 0];
        return <Unchanged key={index} lines={lines} head={head} tail={tail} />;
      })}
    </div>
  );
}

function Lines({ lines, as: Line = "div" }: { lines: string[]; as?: "div" | "ins" | "del" }) {
  return lines.map((line, index) => <Line key={index}>{line}</Line>);
}

/** Shows the first `head` and the last `tail` lines, and the others on request. */
function Unchanged({ lines, head, tail }: { lines: string[]; head: number; tail: number }) {
  const [isOpen, setOpen] = useState(false);
  const hidden = lines.length - head - tail;
  if (isOpen || hidden <= CONTEXT_LINES) return <Lines lines={lines} />;
  return (
    <>
      <Lines lines={lines.slice(0, head)} />
      <button type="button" onClick={() => setOpen(true)}>
        <UnfoldVertical aria-hidden /> {plural(hidden, "unchanged line")}
      </button>
      <Lines lines={lines.slice(head + hidden)} />
    </>
  );
}
