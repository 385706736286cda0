// The schedule of a cron job and its retained runs. Each run is a job named `CRON_JOB-YYYYMMDDhhmm`.

import { Summaries, type ServiceSummary } from "@proto/summaries_pb";
import { Link } from "wouter";
import { useStream } from "@/api/query";
import { Card } from "@/components/Page";
import { Empty, Loaded } from "@/components/States";
import { Table, type Column } from "@/components/Table";
import { Time } from "@/components/Time";
import { paths } from "@/paths";
import { Readiness, StatusCell } from "./cells";
import { ExplanationNotice } from "./Explanation";

/** The number of services that are requested. By default, a cron job retains four runs. */
const RUNS_MAX = 200;

const COLUMNS: Column<ServiceSummary>[] = [
  { header: "Name", cell: ({ namespace, name }) => <Link href={paths.service(namespace, name)}>{name}</Link> },
  { header: "Status", width: "var(--status-width)", cell: ({ status }) => <StatusCell status={status} /> },
  {
    header: "Completed",
    width: "var(--readiness-width)",
    optional: true,
    cell: ({ replicas }) => <Readiness counts={replicas} />,
  },
  { header: "Started", width: "100px", optional: true, end: true, cell: (run) => <Time ms={run.updatedAtMs} /> },
];

/** Lists the newest run first. */
export function RunsTab({ service: { namespace, name, status } }: { service: ServiceSummary }) {
  const window = { search: `${namespace}/${name}-`, limit: RUNS_MAX };
  const query = useStream(Summaries.method.watchServices, { namespace, window });
  const runs = (query.data?.services ?? [])
    .filter((one) => /^-\d{12}$/.test(one.name.slice(name.length)))
    .sort((a, b) => b.name.localeCompare(a.name));
  const empty = <Empty title="No runs are retained" />;
  return (
    <>
      {/* A new run changes the times in the explanation. */}
      <ExplanationNotice key={runs[0]?.id} namespace={namespace} object={name} name={name} status={status} />
      <Card flush title="Runs">
        <Loaded query={query}>
          {() => <Table label="Runs" columns={COLUMNS} rows={runs} rowKey={({ id }) => id} empty={empty} />}
        </Loaded>
      </Card>
    </>
  );
}
