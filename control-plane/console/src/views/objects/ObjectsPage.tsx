// The Kubernetes objects of any one type, with the columns of `kubectl get`.

import { Manifests, type ObjectTable_Row, type ObjectType } from "@proto/manifests_pb";
import { Braces, SearchX } from "lucide-react";
import { Link } from "wouter";
import { useQuery } from "@/api/query";
import { NamespaceSelect, SearchInput, useNamespace } from "@/components/Filters";
import { Card, Page } from "@/components/Page";
import { Empty, Loaded } from "@/components/States";
import { Table, type Column } from "@/components/Table";
import { paths, useParam } from "@/paths";
import { TokenPager } from "../lists/parts";
import { groupOf, idOf, permissionOn, useObjectType } from "./types";

const REFRESH_MS = 5_000;

export default function ObjectsPage() {
  const { id, select, types, type } = useObjectType();
  const all = types.data?.types ?? [];
  return (
    <Page title="Kubernetes objects" description="Every object of the Kubernetes API, including custom resources.">
      <div className="toolbar">
        <SearchInput label="Search this page" />
        <select aria-label="Kind" value={id} onChange={(event) => select(event.target.value)}>
          {!type && <option>{id}</option>}
          {[...new Set(all.map(({ apiVersion }) => groupOf(apiVersion)))].map((group) => (
            <optgroup key={group} label={group}>
              {all
                .filter(({ apiVersion }) => groupOf(apiVersion) === group)
                .map((one) => (
                  <option key={idOf(one)} value={idOf(one)}>
                    {one.kind}
                  </option>
                ))}
            </optgroup>
          ))}
        </select>
        {type?.isNamespaced && <NamespaceSelect permission={permissionOn(type, "list")} />}
      </div>
      <Card flush>
        <Loaded query={types}>
          {() => (type ? <Objects type={type} /> : <Empty icon={SearchX} title="The cluster has no such type" />)}
        </Loaded>
      </Card>
    </Page>
  );
}

function Objects({ type }: { type: ObjectType }) {
  const { apiVersion, resource, isNamespaced } = type;
  const [search] = useParam("q");
  const [pageToken] = useParam("page");
  const selected = useNamespace(permissionOn(type, "list"));
  const namespace = isNamespaced ? selected : "";
  const request = namespace === undefined ? null : { apiVersion, resource, namespace, pageToken };
  // Later pages show the version of the first one.
  const query = useQuery(Manifests.method.listObjects, request, { refreshMs: pageToken ? undefined : REFRESH_MS });
  const words = search.toLowerCase().split(/\s+/);
  const matches = ({ namespace, name, cells }: ObjectTable_Row) =>
    words.every((word) => `${namespace}/${name} ${cells.join(" ")}`.toLowerCase().includes(word));
  const empty = <Empty icon={search ? SearchX : Braces} title={search ? `No ${resource} match` : `No ${resource}`} />;
  return (
    <Loaded query={query}>
      {({ columns, rows, nextPageToken }) => (
        <>
          <Table
            label="Objects"
            columns={columnsOf(type, columns)}
            rows={rows.filter(matches)}
            rowKey={({ namespace, name }) => `${namespace}/${name}`}
            empty={empty}
          />
          {pageToken && <p className="pager muted">This page shows the objects as they were on the first page.</p>}
          <TokenPager next={nextPageToken} />
        </>
      )}
    </Loaded>
  );
}

function columnsOf(type: ObjectType, headers: string[]): Column<ObjectTable_Row>[] {
  return [
    {
      header: "Name",
      width: headers.length > 2 ? "28%" : undefined,
      cell: ({ namespace, name }) => (
        <Link href={paths.object(idOf(type), namespace, name)} title={name}>
          {name}
        </Link>
      ),
    },
    ...(type.isNamespaced ? [{ header: "Namespace", cell: ({ namespace }: ObjectTable_Row) => namespace }] : []),
    ...headers.map((header, index) => ({
      header,
      optional: true,
      cell: ({ cells }: ObjectTable_Row) => <span title={cells[index]}>{cells[index]}</span>,
    })),
  ];
}
