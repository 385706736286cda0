// The lines of a log. Only those in sight are rendered.

import { useVirtualizer } from "@tanstack/react-virtual";
import { CornerDownLeft, UnfoldVertical } from "lucide-react";
import { memo, useLayoutEffect, useRef, type CSSProperties, type UIEvent } from "react";
import { formatDateTime } from "@/format";
import { toRuns } from "./ansi";
import type { LogLine } from "./buffer";
import { keyOf, type Writer } from "./writers";

/** What a line shows. */
interface Appearance {
  pattern: RegExp | undefined;
  showsTime: boolean;
  /** Puts the date before the time. */
  showsDate?: boolean;
  /** Offered on every line during a search. */
  onReveal: (line: LogLine) => void;
}

interface LinesProps extends Appearance {
  lines: LogLine[];
  /** Empty unless each line names its replica. */
  writers: Map<string, Writer>;
  wraps: boolean;
  /** Keeps the last line in sight. */
  follows: boolean;
  /** The id of a line to scroll to. */
  revealed?: string;
  onScrollUp: () => void;
}

const LINE_HEIGHT_PX = 20;

/** Scrolling further from the end than this stops following. */
const END_MARGIN_PX = 30;

/** The longest name of a replica that is shown in full. */
const NAME_LENGTH_MAX = 40;

/** A scrolling list of log lines. */
export function LogLines({ lines, writers, wraps, follows, revealed, onScrollUp, ...appearance }: LinesProps) {
  const { scroller, virtualizer, onScroll } = useScrolling({ lines, follows, revealed, onScrollUp });
  const items = virtualizer.getVirtualItems();
  const nameLength = Math.max(0, ...[...writers.values()].map(({ label }) => label.length));
  const style = {
    paddingTop: items[0]?.start ?? 0,
    height: virtualizer.getTotalSize(),
    "--name-width": `${Math.min(nameLength, NAME_LENGTH_MAX)}ch`,
  };
  return (
    // A live region would read out every line that scrolls into sight.
    <div
      className="log mono"
      role="log"
      aria-live="off"
      aria-label="Log"
      tabIndex={0}
      ref={scroller}
      onScroll={onScroll}
    >
      <div className={wraps ? "log-lines wraps" : "log-lines"} style={style}>
        {items.map(({ index, key }) => {
          const line = lines[index] as LogLine;
          const className = `log-line ${line.kind}${line.id === revealed ? " revealed" : ""}`;
          return (
            <div key={key} className={className} data-index={index} ref={virtualizer.measureElement}>
              <Line line={line} {...writers.get(keyOf(line))} {...appearance} />
            </div>
          );
        })}
      </div>
    </div>
  );
}

function useScrolling({
  lines,
  follows,
  revealed,
  onScrollUp,
}: Pick<LinesProps, "lines" | "follows" | "revealed" | "onScrollUp">) {
  const scroller = useRef<HTMLDivElement>(null);
  const lastTop = useRef(0);
  const virtualizer = useVirtualizer({
    count: lines.length,
    getScrollElement: () => scroller.current,
    estimateSize: () => LINE_HEIGHT_PX,
    overscan: 12,
  });
  // After every render, because measuring a wrapped line moves the end.
  useLayoutEffect(() => {
    if (!follows || !scroller.current) return;
    scroller.current.scrollTop = scroller.current.scrollHeight;
    lastTop.current = scroller.current.scrollTop;
  });
  const revealedIndex = revealed ? lines.findIndex(({ id }) => id === revealed) : -1;
  useLayoutEffect(() => {
    if (revealedIndex >= 0) virtualizer.scrollToIndex(revealedIndex, { align: "center" });
  }, [revealedIndex, virtualizer]);
  const onScroll = ({ currentTarget: { scrollTop, scrollHeight, clientHeight } }: UIEvent) => {
    const isAway = scrollHeight - clientHeight - scrollTop > END_MARGIN_PX;
    if (follows && isAway && scrollTop < lastTop.current - 1) onScrollUp();
  };
  return { scroller, virtualizer, onScroll };
}

const clock = new Intl.DateTimeFormat("en-GB", {
  hour: "2-digit",
  minute: "2-digit",
  second: "2-digit",
  fractionalSecondDigits: 3,
});

const day = new Intl.DateTimeFormat("en", { month: "short", day: "2-digit" });

const Line = memo(function Line(props: Appearance & Partial<Writer> & { line: LogLine }) {
  const { line, label, series, pattern, showsTime, showsDate, onReveal } = props;
  if (line.kind === "warning") return <span className="log-text">{line.text}</span>;
  const ms = Number(line.atNs / 1_000_000n);
  return (
    <>
      {showsTime && (
        <time className="log-time" title={formatDateTime(ms)}>
          {showsDate && `${day.format(ms)} `}
          {clock.format(ms)}
        </time>
      )}
      {label && (
        <span
          className="log-replica truncate"
          style={{ "--series": `var(--series-${series})` } as CSSProperties}
          title={`${line.replica} (${line.replicaId}) of revision ${line.revision} on ${line.node}`}
        >
          {label}
        </span>
      )}
      <span className="log-text" title={line.kind === "stderr" ? "Standard error" : undefined}>
        {toRuns(line.colored, pattern).map(({ text, className, isMatch }, index) =>
          isMatch ? (
            <mark key={index}>{text}</mark>
          ) : (
            <span key={index} className={className}>
              {text}
            </span>
          ),
        )}
        {line.partial && <CornerDownLeft role="img" aria-label="The line continues" />}
      </span>
      {pattern && (
        <button type="button" aria-label="Show in context" title="Show in context" onClick={() => onReveal(line)}>
          <UnfoldVertical aria-hidden />
        </button>
      )}
    </>
  );
});
