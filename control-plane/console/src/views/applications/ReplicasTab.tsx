// The replicas of a service, problems first, each with the reason for its state.

import { Summaries, type ReplicaSummary, type ServiceSummary } from "@proto/summaries_pb";
import { Moon } from "lucide-react";
import { Link } from "wouter";
import { useStream } from "@/api/query";
import { Pager, ProblemsFilter, SearchInput, useWindow } from "@/components/Filters";
import { Card } from "@/components/Page";
import { Empty, Loaded } from "@/components/States";
import { Table, type Column } from "@/components/Table";
import { Time } from "@/components/Time";
import { formatCount } from "@/format";
import { paths, useParam } from "@/paths";
import { isAsleep, isJob, NodeLink, NoMatches, StatusCell } from "./cells";
import { ExplainButton } from "./Explanation";

const COLUMNS: Column<ReplicaSummary>[] = [
  {
    header: "Name",
    cell: ({ namespace, service, id, name }) => <Link href={paths.replica(namespace, service, id)}>{name}</Link>,
  },
  {
    header: "Status",
    width: "var(--status-width)",
    cell: ({ namespace, id, name, status }) => (
      <StatusCell status={status}>
        <ExplainButton namespace={namespace} object={id} name={name} status={status} />
      </StatusCell>
    ),
  },
  { header: "Node", cell: ({ node }) => <NodeLink name={node} /> },
  { header: "Address", width: "124px", optional: true, cell: ({ address }) => <span className="mono">{address}</span> },
  { header: "Revision", width: "72px", optional: true, end: true, cell: ({ revision }) => revision },
  { header: "Restarts", width: "72px", optional: true, end: true, cell: ({ restarts }) => formatCount(restarts) },
  { header: "Created", width: "100px", optional: true, end: true, cell: (row) => <Time ms={row.createdAtMs} /> },
];

/** A searchable list that the server pages. */
export function ReplicasTab({ service }: { service: ServiceSummary }) {
  const { namespace, name, replicas } = service;
  const window = useWindow();
  const [ended, setEnded] = useParam("ended");
  const request = { namespace, service: name, window, includeEnded: Boolean(ended) };
  const query = useStream(Summaries.method.watchReplicas, request, { keepPrevious: true });
  const empty = (
    <NoMatches window={window} noun="replicas">
      {isAsleep(service) ? (
        <Empty icon={Moon} title="Asleep">
          The next request or connection wakes it, and is answered once a replica is ready.
        </Empty>
      ) : (
        <Empty title="No replicas are running" />
      )}
    </NoMatches>
  );
  const filters = (
    <>
      <label className="row muted">
        <input type="checkbox" checked={Boolean(ended)} onChange={() => setEnded(ended ? "" : "1")} />
        Include ended
      </label>
      <SearchInput label="Search replicas" />
      <ProblemsFilter />
    </>
  );
  const goal = isJob(service) ? "completed" : "ready";
  const counts = `${formatCount(replicas?.[goal] ?? 0)} of ${formatCount(replicas?.desired ?? 0)} ${goal}`;
  return (
    <Card flush title="Replicas" description={!isAsleep(service) && counts} actions={filters}>
      <Loaded query={query}>
        {({ replicas: rows, total }) => (
          <>
            <Table label="Replicas" columns={COLUMNS} rows={rows} rowKey={({ id }) => id} empty={empty} />
            <Pager window={window} total={total} />
          </>
        )}
      </Loaded>
    </Card>
  );
}
