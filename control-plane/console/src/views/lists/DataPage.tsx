// A list of configs or secrets. The method that it calls returns no values.

import type { DataSummary, Summaries } from "@proto/summaries_pb";
import { Link } from "wouter";
import { useStream } from "@/api/query";
import { NamespaceSelect, Pager, useWindow } from "@/components/Filters";
import type { Column } from "@/components/Table";
import { Time } from "@/components/Time";
import { formatBytes } from "@/format";
import { paths, useParam } from "@/paths";
import { Detailed, ListPage, Name, NAMESPACE, Several, type List } from "./parts";

const SHOWN_MAX = 4;

function Users({ namespace, services, servicesTotal }: DataSummary) {
  const links = services.slice(0, SHOWN_MAX).map((service) => (
    <Link key={service} className="quiet" href={paths.service(namespace, service)}>
      {service}
    </Link>
  ));
  return <Several items={links} total={servicesTotal} />;
}

const COLUMNS: Column<DataSummary>[] = [
  {
    header: "Name",
    cell: ({ name, dataType }) => (
      <Detailed detail={dataType}>
        <Name>{name}</Name>
      </Detailed>
    ),
  },
  NAMESPACE,
  {
    header: "Keys",
    cell: ({ keys }) => (
      <Several
        items={keys.slice(0, SHOWN_MAX).map((key) => (
          <code key={key}>{key}</code>
        ))}
        total={keys.length}
      />
    ),
  },
  { header: "Used by", optional: true, cell: Users },
  { header: "Size", width: "90px", end: true, optional: true, cell: ({ sizeBytes }) => formatBytes(sizeBytes) },
  {
    header: "Created",
    width: "120px",
    end: true,
    optional: true,
    cell: ({ createdAtMs }) => <Time ms={createdAtMs} />,
  },
];

type DataProps = Omit<List<DataSummary>, "columns" | "rowKey"> & { method: typeof Summaries.method.watchConfigs };

/** The view of one of the two kinds. */
export function DataPage({ method, ...texts }: DataProps) {
  const window = useWindow();
  const [namespace] = useParam("namespace");
  const query = useStream(method, { namespace, window }, { keepPrevious: true });
  const list: List<DataSummary> = { ...texts, columns: COLUMNS, rowKey: (row) => `${row.namespace}/${row.name}` };
  return (
    <ListPage
      list={list}
      query={query}
      total={query.data?.total}
      rows={({ items }) => items}
      pager={({ total }) => <Pager window={window} total={total} />}
    >
      <NamespaceSelect />
    </ListPage>
  );
}
