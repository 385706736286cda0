// The log of a service or a replica. What is selected is in the address; the search covers the lines that are loaded.

import type { ReplicaSummary } from "@proto/summaries_pb";
import { ArrowDownToLine, Clock, Download, Pause, RotateCw, ScrollText, SearchX, WrapText } from "lucide-react";
import { useCallback, useEffect, useMemo, useRef, useState, type ReactNode } from "react";
import { staleness } from "@/api/connection";
import { toApiError } from "@/api/errors";
import type { Query } from "@/api/query";
import { useStore } from "@/api/store";
import { Badge } from "@/components/Badge";
import { Button, LinkButton } from "@/components/Button";
import { SearchInput } from "@/components/Filters";
import { Empty, ErrorState, Loading, Notice } from "@/components/States";
import { toast } from "@/components/Toasts";
import { ContainerSelect, Toggle, useFlag } from "@/components/Tools";
import { formatBytes, formatCount, plural } from "@/format";
import { paths, useParam } from "@/paths";
import { patternOf } from "./ansi";
import { LINES_MAX, type LogBuffer, type LogLine } from "./buffer";
import { LogLines } from "./LogLines";
import { DOWNLOAD_BYTES_MAX, readLog, useLog, useReplicas, type LogTarget } from "./source";
import { labelOf, writersOf } from "./writers";
import "./logs.css";

interface ViewerProps {
  namespace: string;
  service: string;
  /** The id of a replica. Without it, the user chooses among those of the service. */
  replica?: string;
  /** The names of the containers, starting with the main one. */
  containers?: string[];
  /** A replica whose log probably has the cause of a failure. */
  failed?: ReplicaSummary;
}

/** The choices for the number of earlier lines per replica. The first is the default. */
const TAILS = [200, 2_000, LINES_MAX] as const;

/** A panel that fills the rest of a `Page`. */
export function LogViewer({ namespace, service, replica, containers, failed }: ViewerProps) {
  const [chosen, choose] = useParam("replica");
  const [container] = useParam("container");
  const [text] = useParam("q");
  const [tailText] = useParam("tail");
  const target = { namespace, replica: replica || chosen || service, container };
  const tail = TAILS.find((choice) => `${choice}` === tailText) ?? TAILS[0];
  const log = useLog(target, tail);
  return (
    <section className="card fill tool" aria-label="Logs">
      <header className="tool-bar">
        <SearchInput label="Search the log" />
        {!replica && <ReplicaSelect namespace={namespace} service={service} />}
        <ContainerSelect containers={containers} />
        <TailSelect selected={tail} />
        <div className="row push">
          <LinkButton small variant="ghost" href={paths.logSearch(namespace, service, text)}>
            Search the history
          </LinkButton>
          <Toggle param="time" initial icon={Clock} label="Show timestamps" />
          <Toggle param="wrap" initial icon={WrapText} label="Wrap lines" />
          <DownloadButton target={target} />
        </div>
      </header>
      {failed && !chosen && (
        <Notice
          tone="bad"
          title={`${failed.name} of revision ${failed.revision} has failed`}
          actions={
            <Button small onClick={() => choose(failed.id)}>
              Show only its log
            </Button>
          }
        />
      )}
      {log.error && <ErrorState error={log.error} onRetry={log.refresh} />}
      {!log.error && !log.data && <Loading rows={8} />}
      {!log.error && log.data && <Output log={log} data={log.data} showsReplica={target.replica === service} />}
    </section>
  );
}

/** Returns labels by target: each slot, followed by its replicas if it has several. */
function choicesOf(replicas: ReplicaSummary[]): Map<string, string> {
  const choices = new Map<string, string>();
  for (const slot of replicas.map(({ name }) => name).sort(new Intl.Collator("en", { numeric: true }).compare)) {
    choices.set(slot, slot);
    const ofSlot = replicas
      .filter(({ name }) => name === slot)
      .sort((a, b) => Number(a.createdAtMs - b.createdAtMs))
      .map(({ id, revision, status }) => ({ replica: slot, replicaId: id, revision, status }));
    for (const source of ofSlot.length > 1 ? ofSlot : []) {
      choices.set(source.replicaId, `${labelOf(source, ofSlot)} (${source.status?.label})`);
    }
  }
  return choices;
}

function ReplicaSelect(service: { namespace: string; service: string }) {
  const [selected, select] = useParam("replica");
  const replicas = useReplicas(service);
  const choices = choicesOf(replicas.data?.replicas ?? []);
  if (selected && !choices.has(selected)) choices.set(selected, selected);
  return (
    <select
      aria-label="Replica"
      value={selected}
      onChange={(event) => select(event.target.value)}
      onFocus={replicas.refresh}
    >
      <option value="">All replicas</option>
      {[...choices].map(([value, label]) => (
        <option key={value} value={value}>
          {label}
        </option>
      ))}
    </select>
  );
}

function TailSelect({ selected }: { selected: number }) {
  const [, select] = useParam("tail", `${TAILS[0]}`);
  return (
    <select aria-label="Earlier lines per replica" value={selected} onChange={(event) => select(event.target.value)}>
      {TAILS.map((tail) => (
        <option key={tail} value={tail}>
          Last {formatCount(tail)} lines
        </option>
      ))}
    </select>
  );
}

function DownloadButton({ target }: { target: LogTarget }) {
  const [busy, setBusy] = useState(false);
  const running = useRef<AbortController>(undefined);
  useEffect(() => () => running.current?.abort(), []);
  const download = async () => {
    const { file, isWhole } = await readLog(target, (running.current = new AbortController()));
    const link = document.createElement("a");
    link.href = URL.createObjectURL(file);
    link.download = `${target.namespace}-${target.replica}.log`;
    link.click();
    URL.revokeObjectURL(link.href);
    const message = `The file has only the first ${formatBytes(DOWNLOAD_BYTES_MAX)} of the log`;
    if (!isWhole) toast(message, "warn", "use gantry logs to read all of it");
  };
  const start = () => {
    setBusy(true);
    download()
      .catch((thrown) => running.current?.signal.aborted || toast(toApiError(thrown).message, "bad"))
      .finally(() => setBusy(false));
  };
  return <Button variant="ghost" icon={Download} aria-label="Download the log" busy={busy} onClick={start} />;
}

interface OutputProps {
  log: Query<unknown>;
  data: { buffer: LogBuffer };
  showsReplica: boolean;
}

/** The lines and their status. A pause shows the lines of that moment, while the buffer keeps filling. */
function Output({ log, data, showsReplica }: OutputProps) {
  const [search, setSearch] = useParam("q");
  const [showsTime] = useFlag("time", true);
  const [wraps] = useFlag("wrap", true);
  const [paused, setPaused] = useState<{ lines: LogLine[]; revealed?: string }>();
  const all = useMemo(() => paused?.lines ?? data.buffer.lines(), [paused, data]);
  const pattern = useMemo(() => patternOf(search), [search]);
  const lines = useMemo(() => (pattern ? all.filter(({ text }) => text.search(pattern) >= 0) : all), [all, pattern]);
  const pause = () => setPaused({ lines: all });
  const onReveal = useCallback(
    ({ id }: LogLine) => {
      setPaused((current) => ({ lines: current?.lines ?? data.buffer.lines(), revealed: id }));
      setSearch("");
    },
    [data.buffer],
  );
  const writers = useMemo(() => {
    const found = writersOf(all);
    if (found.size < 2 && !showsReplica) found.clear();
    return found;
  }, [all, showsReplica]);
  const view = { pattern, showsTime, writers, wraps, onReveal };
  return (
    <>
      {lines.length > 0 ? (
        <LogLines {...view} lines={lines} follows={!paused} revealed={paused?.revealed} onScrollUp={pause} />
      ) : (
        <NoLines loaded={all.length} hasEnded={log.ended} />
      )}
      <footer className="tool-status">
        <Following log={log} isPaused={Boolean(paused)} onPause={pause} onFollow={() => setPaused(undefined)}>
          {pattern && `${formatCount(lines.length)} of `}
          {plural(all.length, "line")}
          {data.buffer.hasDropped && " · older lines are in the download"}
        </Following>
      </footer>
    </>
  );
}

function NoLines({ loaded, hasEnded }: { loaded: number; hasEnded: boolean }) {
  return loaded > 0 ? (
    <Empty icon={SearchX} title="No line matches">
      The search covers the {plural(loaded, "loaded line")}. Load more lines, or search the history.
    </Empty>
  ) : (
    <Empty icon={ScrollText} title={hasEnded ? "No output" : "No output yet"}>
      {hasEnded ? "The log is empty." : "Lines appear here as soon as a container writes them."}
    </Empty>
  );
}

interface FollowingProps {
  log: Query<unknown>;
  isPaused: boolean;
  onPause: () => void;
  onFollow: () => void;
  children: ReactNode;
}

function Following({ log, isPaused, onPause, onFollow, children }: FollowingProps) {
  const isCurrent = !useStore(staleness);
  const state = log.ended ? "Ended" : isPaused ? "Paused" : isCurrent ? "Live" : "Reconnecting";
  return (
    <>
      <Badge dot tone={state === "Live" ? "ok" : "neutral"}>
        {state}
      </Badge>
      <span className="grow truncate numeric">{children}</span>
      {log.ended && (
        <Button small icon={RotateCw} onClick={log.refresh}>
          Reconnect
        </Button>
      )}
      {(isPaused || !log.ended) && (
        <Button
          small
          variant={isPaused ? "primary" : "default"}
          icon={isPaused ? ArrowDownToLine : Pause}
          onClick={isPaused ? onFollow : onPause}
        >
          {isPaused ? "Follow" : "Pause"}
        </Button>
      )}
    </>
  );
}
