// Searches the logs that the nodes keep, of a service, a namespace or the cluster. The search is in the address.

import { Cluster } from "@proto/cluster_pb";
import { Regex, SearchX, WrapText } from "lucide-react";
import { useMemo, useState } from "react";
import { useLocation } from "wouter";
import { openStream } from "@/api/client";
import { useOnce } from "@/api/query";
import { NamespaceSelect, SearchInput, Segmented, useNamespace } from "@/components/Filters";
import { Page } from "@/components/Page";
import { Empty, ErrorState, Loading } from "@/components/States";
import { Toggle, useFlag } from "@/components/Tools";
import { plural } from "@/format";
import { paths, useParam } from "@/paths";
import { patternOf } from "./ansi";
import { LogBuffer, type LogLine } from "./buffer";
import { LogLines } from "./LogLines";
import { writersOf } from "./writers";
import "./logs.css";

const PERMISSION = { verb: "get", resource: "replicas/log" };

/** The latest matches that each node sends. */
const LINES_PER_NODE = 1_000;

/** How much of what follows a line its context shows. */
const CONTEXT_AFTER_MS = 5_000;

const PERIODS = [
  { value: "1h", label: "1 hour", ms: 3_600_000 },
  { value: "1d", label: "1 day", ms: 86_400_000 },
  { value: "all", label: "All", ms: Infinity },
];

interface Search {
  namespace: string;
  service: string;
  text: string;
  isRegex: boolean;
  /** `KEY=VALUE`, separated by commas. */
  fields: string;
  period: string;
  /** The local end of the period, as a `datetime-local` input has it. Empty is now. */
  until: string;
}

async function readMatches(search: Search, signal: AbortSignal): Promise<LogLine[]> {
  const pairs = search.fields.split(",").filter((pair) => pair.trim());
  const fields = Object.fromEntries(
    pairs.map((pair) => pair.trim().split("=")).map(([key = "", ...value]) => [key, value.join("=")]),
  );
  const untilMs = new Date(search.until).getTime() || 0;
  const periodMs = PERIODS.find(({ value }) => value === search.period)?.ms ?? Infinity;
  const request = {
    namespace: search.namespace,
    replica: search.service,
    history: true,
    filter: { pattern: search.text, isLiteral: !search.isRegex, fields },
    sinceMs: BigInt(Math.max((untilMs || Date.now()) - periodMs, 0)),
    untilMs: BigInt(Math.max(untilMs, 0)),
    tail: BigInt(LINES_PER_NODE),
  };
  const buffer = new LogBuffer();
  for await (const record of await openStream(Cluster.method.logs, request, signal)) {
    buffer.add(search.namespace ? record : { ...record, replica: `${record.namespace}/${record.replica}` });
  }
  return buffer.lines();
}

export default function SearchPage() {
  const namespace = useNamespace(PERMISSION);
  const [service] = useParam("service");
  const [text] = useParam("q");
  const [fields] = useParam("fields");
  const [isRegex] = useFlag("regex", true);
  const [period, setPeriod] = useParam("period", "1d");
  const [until, setUntil] = useParam("until");
  const search = { namespace: namespace ?? "", service, text, isRegex, fields, period, until };
  return (
    <Page title="Logs">
      <section className="card fill tool" aria-label="Logs">
        <header className="tool-bar">
          <SearchInput label="Search the logs" />
          <Toggle param="regex" initial icon={Regex} label="Use a regular expression" />
          <SearchInput label="JSON fields: level=error" param="fields" />
          <NamespaceSelect permission={PERMISSION} />
          <SearchInput label="Service" param="service" />
          <Segmented label="Period" value={period} options={PERIODS} onChange={setPeriod} />
          <label className="row muted">
            until
            <input type="datetime-local" step={1} value={until} onChange={(event) => setUntil(event.target.value)} />
          </label>
          <div className="row push">
            <Toggle param="wrap" initial icon={WrapText} label="Wrap lines" />
          </div>
        </header>
        {namespace !== undefined && <Matches key={JSON.stringify(search)} search={search} />}
      </section>
    </Page>
  );
}

/** Returns the value of a `datetime-local` input. */
function toLocalInput(ms: number): string {
  return new Date(ms - new Date(ms).getTimezoneOffset() * 60_000).toISOString().slice(0, 19);
}

function Matches({ search }: { search: Search }) {
  const { data: lines, error, refresh } = useOnce(JSON.stringify(search), (signal) => readMatches(search, signal));
  const [wraps] = useFlag("wrap", true);
  const writers = useMemo(() => writersOf(lines ?? []), [lines]);
  const pattern = useMemo(
    () => patternOf(search.isRegex && /[^\w\s/-]/.test(search.text) ? "" : search.text),
    [search],
  );
  const [follows, setFollows] = useState(true);
  const [, navigate] = useLocation();
  const onReveal = ({ replica, replicaId, atNs }: LogLine) => {
    const namespace = search.namespace || (replica.split("/")[0] ?? "");
    navigate(paths.logContext(namespace, replicaId, toLocalInput(Number(atNs / 1_000_000n) + CONTEXT_AFTER_MS)));
  };
  if (error) return <ErrorState error={error} onRetry={refresh} />;
  if (!lines) return <Loading rows={8} />;
  if (lines.length === 0) {
    return (
      <Empty icon={SearchX} title="No line matches">
        Try a longer period. Case is ignored unless the text has an upper-case letter.
      </Empty>
    );
  }
  return (
    <>
      <LogLines
        {...{ lines, pattern, writers, wraps, follows, onReveal }}
        showsTime
        showsDate
        onScrollUp={() => setFollows(false)}
      />
      <footer className="tool-status">
        {plural(lines.length, "line")} · at most the latest {plural(LINES_PER_NODE, "line")} of each node
      </footer>
    </>
  );
}
