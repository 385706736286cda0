// The audit log, newest first.

import { Access, AuditOutcome, type AuditRecord } from "@proto/access_pb";
import { ScrollText } from "lucide-react";
import { useQuery } from "@/api/query";
import { Badge, type Tone } from "@/components/Badge";
import { NamespaceSelect, Segmented, useNamespace } from "@/components/Filters";
import { formatCount, formatDateTime } from "@/format";
import { useParam } from "@/paths";
import { Detailed, ListPage, Name, NAMESPACE, NONE, PAGE_SIZE, TokenPager, type List } from "./parts";

const REFRESH_MS = 5_000;
const PERMISSION = { verb: "list", resource: "audit" };

const OUTCOMES: { value: string; label: string; outcome: AuditOutcome; tone: Tone }[] = [
  { value: "", label: "All", outcome: AuditOutcome.UNSPECIFIED, tone: "neutral" },
  { value: "allowed", label: "Allowed", outcome: AuditOutcome.ALLOWED, tone: "ok" },
  { value: "failed", label: "Failed", outcome: AuditOutcome.FAILED, tone: "warn" },
  { value: "denied", label: "Denied", outcome: AuditOutcome.DENIED, tone: "bad" },
];

function Outcome({ outcome, suppressed }: AuditRecord) {
  const known = OUTCOMES.find((entry) => entry.value && entry.outcome === outcome);
  return (
    <Detailed detail={suppressed > 0 ? `+${formatCount(suppressed)} not recorded` : undefined}>
      <Badge dot tone={known?.tone}>
        {known?.label ?? "Unknown"}
      </Badge>
    </Detailed>
  );
}

const LIST: List<AuditRecord> = {
  title: "Audit log",
  description: "Every write, terminal session and denied call.",
  noun: "records",
  icon: ScrollText,
  advice: "A record appears when a user changes something.",
  isWide: true,
  rowKey: ({ sequence }) => `${sequence}`,
  columns: [
    {
      header: "Time",
      width: "20%",
      wrap: true,
      cell: ({ atMs }) => <span className="muted">{formatDateTime(atMs)}</span>,
    },
    {
      header: "User",
      width: "22%",
      cell: ({ user, source }) => (
        <Detailed detail={source}>
          <Name>{user}</Name>
        </Detailed>
      ),
    },
    {
      header: "Action",
      cell: ({ verb, resource, method }) => (
        <Detailed detail={method.replace("gantry.api.v1.", "")}>
          {verb} {resource}
        </Detailed>
      ),
    },
    NAMESPACE,
    { header: "Name", optional: true, cell: ({ name }) => (name ? <span title={name}>{name}</span> : NONE) },
    { header: "Outcome", width: "108px", cell: Outcome },
  ],
};

export default function AuditPage() {
  const [search] = useParam("q");
  const [pageToken] = useParam("page");
  const [selected, select] = useParam("outcome");
  const namespace = useNamespace(PERMISSION);
  const outcome = OUTCOMES.find(({ value }) => value === selected)?.outcome;
  const request = { namespace, outcome, search, pageToken, pageSize: PAGE_SIZE, newestFirst: true };
  const query = useQuery(Access.method.listAuditRecords, namespace === undefined ? null : request, {
    keepPrevious: true,
    refreshMs: REFRESH_MS,
  });
  return (
    <ListPage
      list={LIST}
      query={query}
      rows={({ records }) => records}
      pager={({ nextPageToken }) => <TokenPager next={nextPageToken} />}
    >
      <NamespaceSelect permission={PERMISSION} />
      <Segmented label="Outcome" value={selected} options={OUTCOMES} onChange={select} />
    </ListPage>
  );
}
