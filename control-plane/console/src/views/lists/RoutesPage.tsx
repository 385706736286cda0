// The rules of the HTTP ingress, with their endpoints and certificates.

import { Summaries, type RouteSummary } from "@proto/summaries_pb";
import { Globe } from "lucide-react";
import { useStream } from "@/api/query";
import { StatusBadge } from "@/components/Badge";
import { NamespaceSelect, Pager, ProblemsFilter, useWindow } from "@/components/Filters";
import { formatDateTime, plural } from "@/format";
import { useParam } from "@/paths";
import { Detailed, ListPage, Name, NAMESPACE, type List } from "./parts";

const addressOf = ({ rule }: RouteSummary) => `${rule?.host || "*"}${rule?.path ?? "/"}`;

function Target({ frontend, rule, endpoints }: RouteSummary) {
  if (rule?.redirect) return <span className="muted">Redirect</span>;
  return (
    <Detailed detail={`${plural(endpoints?.ready ?? 0, "replica")} ready`}>
      {rule?.port ? `${frontend}:${rule.port}` : frontend}
    </Detailed>
  );
}

function Certificate({ certificate, status }: RouteSummary) {
  if (!certificate) return <span className="muted">HTTP only</span>;
  const { expiresAtMs, isAcme } = certificate;
  const reason = certificate.status?.reason !== status?.reason && certificate.status?.reason;
  const facts = [isAcme && "ACME", expiresAtMs && `Until ${formatDateTime(expiresAtMs)}`, reason];
  return (
    <Detailed detail={facts.filter(Boolean).join(" · ")}>
      <StatusBadge status={certificate.status} />
    </Detailed>
  );
}

const LIST: List<RouteSummary> = {
  title: "Routes",
  description: "The hosts and paths that the HTTP ingress serves, and their certificates.",
  noun: "routes",
  icon: Globe,
  advice: (
    <>
      Add <code>x-gantry.ingress</code> to a Compose service, or deploy a Kubernetes Ingress.
    </>
  ),
  isWide: true,
  rowKey: (route) => `${route.namespace}/${route.name} ${addressOf(route)}`,
  columns: [
    { header: "Host and path", cell: (route) => <Name>{addressOf(route)}</Name> },
    NAMESPACE,
    { header: "Target", width: "16%", optional: true, cell: Target },
    {
      header: "Status",
      cell: ({ status }) => (
        <Detailed detail={status?.reason}>
          <StatusBadge status={status} />
        </Detailed>
      ),
    },
    { header: "Certificate", cell: Certificate },
  ],
};

export default function RoutesPage() {
  const window = useWindow();
  const [namespace] = useParam("namespace");
  const query = useStream(Summaries.method.watchRoutes, { namespace, window }, { keepPrevious: true });
  return (
    <ListPage
      list={LIST}
      query={query}
      total={query.data?.total}
      rows={({ routes }) => routes}
      pager={({ total }) => <Pager window={window} total={total} />}
    >
      <NamespaceSelect />
      <ProblemsFilter />
    </ListPage>
  );
}
