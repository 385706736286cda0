// The services, replicas and volumes on one node.

import {
  Summaries,
  type NodeDetail,
  type NodeSummary,
  type ReplicaSummary,
  type VolumeSummary,
} from "@proto/summaries_pb";
import { Box, HardDrive } from "lucide-react";
import { Link } from "wouter";
import { useStream } from "@/api/query";
import { StatusBadge } from "@/components/Badge";
import { Pager, ProblemsFilter, SearchInput, useWindow } from "@/components/Filters";
import { Card } from "@/components/Page";
import { Empty, Loaded } from "@/components/States";
import { Table, type Column } from "@/components/Table";
import { Time } from "@/components/Time";
import { formatCount, plural } from "@/format";
import { paths } from "@/paths";
import { DIMENSIONS, type Dimension } from "./dimensions";
import { usePacking, type Share } from "./packing";
import { PackingBars, Swatch } from "./PackingBars";

const NONE = <span className="muted">–</span>;

function amountColumn({ name, of, format }: Dimension, field: "reserved" | "used"): Column<Share> {
  const cell = ({ [field]: amount }: Share) => (amount && (field === "used" || of(amount)) ? format(of(amount)) : NONE);
  return { header: `${name} ${field}`, width: "14%", end: true, optional: true, cell };
}

/** The packing of the node, with the figures of each service. */
export function NodeServices({ summary }: { summary: NodeSummary }) {
  const {
    nodes: [packed],
    colors,
  } = usePacking([summary]);
  if (!packed) return null;
  const name = ({ key, namespace, service }: Share) => (
    <>
      <Swatch color={colors.get(key)} /> <Link href={paths.service(namespace, service)}>{key}</Link>
    </>
  );
  const columns: Column<Share>[] = [
    { header: "Service", cell: name },
    { header: "Replicas", width: "90px", end: true, cell: ({ replicas }) => replicas },
    ...DIMENSIONS.flatMap((dimension) => [amountColumn(dimension, "reserved"), amountColumn(dimension, "used")]),
  ];
  const isCut = summary.servicesTotal > packed.shares.length;
  const description = `${isCut ? `the largest ${packed.shares.length} of ` : ""}${plural(summary.servicesTotal, "service")}`;
  return (
    <Card
      title="Packing"
      description={packed.gap ? `${description}; no usage: ${packed.gap}` : description}
      flush
      className="node-services"
    >
      <div className="node-packing">
        {DIMENSIONS.map((dimension) => (
          <div key={dimension.name} className="node-dimension">
            <span>{dimension.name}</span>
            <PackingBars packed={packed} colors={colors} dimension={dimension} />
          </div>
        ))}
      </div>
      <Table
        label="Services"
        columns={columns}
        rows={packed.shares}
        rowKey={({ key }) => key}
        empty={<Empty icon={Box} title="Nothing runs on this node" />}
      />
    </Card>
  );
}

const REPLICA_COLUMNS: Column<ReplicaSummary>[] = [
  {
    header: "Replica",
    cell: ({ namespace, service, id, name }) => (
      <Link href={paths.replica(namespace, service, id)}>
        {namespace}/{name}
      </Link>
    ),
  },
  { header: "Status", width: "150px", cell: ({ status }) => <StatusBadge status={status} /> },
  {
    header: "Reason",
    optional: true,
    wrap: true,
    cell: ({ status }) => <span className="muted">{status?.reason}</span>,
  },
  { header: "Address", width: "130px", optional: true, cell: ({ address }) => <span className="mono">{address}</span> },
  { header: "Restarts", width: "80px", end: true, optional: true, cell: ({ restarts }) => restarts },
  {
    header: "Created",
    width: "110px",
    end: true,
    optional: true,
    cell: ({ createdAtMs }) => <Time ms={createdAtMs} />,
  },
];

/** The replicas on the node with this id. */
export function NodeReplicas({ node }: { node: string }) {
  const window = useWindow();
  const query = useStream(Summaries.method.watchReplicas, { node, window }, { keepPrevious: true });
  const empty = (
    <Empty
      icon={Box}
      title={window.search || window.onlyProblems ? "No replicas match" : "Nothing runs on this node"}
    />
  );
  return (
    <>
      <div className="toolbar">
        <SearchInput label="Search replicas" />
        <ProblemsFilter />
      </div>
      <Card flush>
        <Loaded query={query}>
          {({ replicas, total }) => (
            <>
              <Table label="Replicas" columns={REPLICA_COLUMNS} rows={replicas} rowKey={({ id }) => id} empty={empty} />
              <Pager window={window} total={total} />
            </>
          )}
        </Loaded>
      </Card>
    </>
  );
}

function volumeService({ namespace, volume }: VolumeSummary) {
  const service = volume?.status?.service;
  return service ? (
    <Link href={paths.service(namespace, service)}>
      {namespace}/{service}
    </Link>
  ) : (
    NONE
  );
}

const VOLUME_COLUMNS: Column<VolumeSummary>[] = [
  { header: "Volume", cell: ({ name, volume }) => volume?.nameOnNode || name },
  { header: "Status", width: "130px", cell: ({ status }) => <StatusBadge status={status} /> },
  { header: "Service", optional: true, cell: volumeService },
  {
    header: "Reason",
    optional: true,
    wrap: true,
    cell: ({ status }) => <span className="muted">{status?.reason}</span>,
  },
];

/** The volumes of services on the node. */
export function NodeVolumes({ detail: { volumes, volumesTotal, summary } }: { detail: NodeDetail }) {
  const empty = (
    <Empty icon={HardDrive} title="No volumes">
      No service that you may read has data on this node.
    </Empty>
  );
  return (
    <>
      <Card flush>
        <Table
          label="Volumes"
          columns={VOLUME_COLUMNS}
          rows={volumes}
          rowKey={({ namespace, name }) => `${namespace}/${name}`}
          empty={empty}
        />
      </Card>
      {volumesTotal > volumes.length && (
        <p className="muted">
          These are the first {volumes.length}.{" "}
          <Link href={`/volumes?q=${encodeURIComponent(summary?.name ?? "")}`}>
            See all {formatCount(volumesTotal)} volumes
          </Link>
          .
        </p>
      )}
    </>
  );
}
