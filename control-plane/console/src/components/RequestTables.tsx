// The requests of a period by revision, and the paths that are slowest or fail most often.

import { Usage, type RequestGroup } from "@proto/usage_pb";
import { useQuery } from "@/api/query";
import { formatCount, formatLatency, formatPercent } from "@/format";
import { Card } from "./Page";
import { ErrorNotice } from "./States";
import { Table, type Column } from "./Table";

const FIGURES: Column<RequestGroup>[] = [
  { header: "Requests", width: "96px", end: true, cell: ({ requests }) => formatCount(requests) },
  { header: "5xx", width: "120px", end: true, cell: describeErrors },
  { header: "Mean", width: "88px", end: true, cell: ({ meanMs }) => formatLatency(meanMs) },
  { header: "95th percentile", width: "120px", end: true, optional: true, cell: ({ p95Ms }) => formatLatency(p95Ms) },
];
const SERVICE: Column<RequestGroup> = { header: "Service", cell: ({ service }) => service };
const REVISION: Column<RequestGroup> = { header: "Revision", cell: ({ revision }) => revision || "No replica" };
const PATH: Column<RequestGroup> = { header: "Path", cell: ({ path }) => <span className="mono">{path}</span> };

function describeErrors({ serverErrors, requests }: RequestGroup): string {
  const share = formatPercent(Number(serverErrors) / Number(requests));
  return serverErrors > 0 ? `${formatCount(serverErrors)} (${share})` : "0";
}

/** One card for each table that has rows. Paths are not counted by revision. */
export function RequestTables(props: { request: { namespace?: string; service?: string; windowSeconds: number } }) {
  const { namespace, service, windowSeconds } = props.request;
  const { data, error } = useQuery(
    Usage.method.getRequestStatistics,
    { namespace, service, windowSeconds },
    { keepPrevious: true, refreshMs: (reply) => reply.refreshAfterMs },
  );
  if (error) return <ErrorNotice error={error} />;
  const tables = [
    { title: "Failing paths", rows: data?.failingPaths, detail: PATH },
    { title: "Slowest paths", rows: data?.slowestPaths, detail: PATH },
    { title: "Requests by revision", rows: data?.services, detail: REVISION },
  ];
  return tables.map(
    ({ title, rows = [], detail }) =>
      rows.length > 0 && (
        <Card key={title} title={title} flush>
          <Table
            label={title}
            columns={[...(service ? [] : [SERVICE]), detail, ...FIGURES]}
            rows={rows}
            rowKey={(row) => `${row.service} ${row.revision} ${row.path}`}
            empty={null}
          />
        </Card>
      ),
  );
}
