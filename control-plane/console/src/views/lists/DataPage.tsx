// A list of configs or secrets. The method that it calls returns no values.

import type { DataSummary, Summaries } from "@proto/summaries_pb";
import { Plus } from "lucide-react";
import { Link } from "wouter";
import { useCan, useScopes } from "@/api/access";
import { useStream } from "@/api/query";
import { DialogButton } from "@/components/DialogButton";
import { NamespaceSelect, Pager, useWindow } from "@/components/Filters";
import type { Column } from "@/components/Table";
import { Time } from "@/components/Time";
import { formatBytes } from "@/format";
import { paths, useParam } from "@/paths";
import { CreateDataDialog, DeleteDataDialog, UpdateDataDialog, type DataKind } from "../actions/data";
import { actionsColumn, Detailed, ListPage, Name, NAMESPACE, Several, type List } from "./parts";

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

function Actions({ kind, row }: { kind: DataKind; row: DataSummary }) {
  // Asked per namespace, because a question per row would take a request each.
  const mayUpdate = useCan("update", `${kind}s`, row.namespace);
  const mayDelete = useCan("delete", `${kind}s`, row.namespace);
  return (
    <>
      <DialogButton
        small
        variant="ghost"
        when={mayUpdate}
        dialog={(props) => <UpdateDataDialog {...props} {...{ kind, row }} />}
      >
        {kind === "secret" ? "Rotate" : "Edit"}
      </DialogButton>
      <DialogButton
        small
        variant="ghost"
        when={mayDelete}
        dialog={(props) => <DeleteDataDialog {...props} {...{ kind, row }} />}
      >
        Delete
      </DialogButton>
    </>
  );
}

type DataProps = Omit<List<DataSummary>, "columns" | "rowKey"> & {
  kind: DataKind;
  method: typeof Summaries.method.watchConfigs;
};

/** The view of one of the two kinds. */
export function DataPage({ kind, method, ...texts }: DataProps) {
  const window = useWindow();
  const [namespace] = useParam("namespace");
  const query = useStream(method, { namespace, window }, { keepPrevious: true });
  const [scope] = useScopes([{ verb: "create", resource: `${kind}s` }]) ?? [];
  const create = (
    <DialogButton
      variant="primary"
      icon={Plus}
      when={scope && (scope.everywhere || scope.namespaces.length > 0)}
      dialog={(props) => (
        <CreateDataDialog {...props} kind={kind} namespace={namespace || (scope?.namespaces[0] ?? "")} />
      )}
    >
      {`Create a ${kind}`}
    </DialogButton>
  );
  const columns = [...COLUMNS, actionsColumn<DataSummary>("140px", (row) => <Actions kind={kind} row={row} />)];
  const list: List<DataSummary> = { ...texts, columns, isWide: true, rowKey: (row) => `${row.namespace}/${row.name}` };
  return (
    <ListPage
      list={list}
      actions={create}
      query={query}
      total={query.data?.total}
      rows={({ items }) => items}
      pager={({ total }) => <Pager window={window} total={total} />}
    >
      <NamespaceSelect />
    </ListPage>
  );
}
