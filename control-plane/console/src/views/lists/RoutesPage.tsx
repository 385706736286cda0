// The rules of the HTTP ingress, with their endpoints and certificates.

import { Summaries, type RouteSummary } from "@proto/summaries_pb";
import { Globe, Signpost } from "lucide-react";
import { useStream } from "@/api/query";
import { StatusBadge } from "@/components/Badge";
import { DialogButton } from "@/components/DialogButton";
import { NamespaceSelect, Pager, ProblemsFilter, useWindow } from "@/components/Filters";
import { formatDateTime, plural } from "@/format";
import { useParam } from "@/paths";
import { Detailed, ListPage, Name, NAMESPACE, type List } from "./parts";
import { UrlDialog } from "./UrlDialog";

function Match({ matches, gateways }: RouteSummary) {
  return (
    <Detailed detail={gateways.length > 0 ? `Gateway ${gateways.join(", ")}` : undefined}>
      <Name>{matches}</Name>
    </Detailed>
  );
}

function Target({ target, endpoints }: RouteSummary) {
  return (
    <Detailed detail={endpoints && `${plural(endpoints.ready, "replica")} ready`}>
      <span title={target}>{target}</span>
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
      Add <code>x-gantry.ingress</code> to a Compose service, or deploy an Ingress or HTTPRoute.
    </>
  ),
  isWide: true,
  rowKey: (route) => `${route.namespace}/${route.name} ${route.position} ${route.matches} ${route.target}`,
  columns: [
    { header: "Host and path", cell: Match },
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
      actions={
        <DialogButton when icon={Signpost} dialog={(props) => <UrlDialog {...props} />}>
          Explain a URL
        </DialogButton>
      }
      total={query.data?.total}
      rows={({ routes }) => routes}
      pager={({ total }) => <Pager window={window} total={total} />}
    >
      <NamespaceSelect />
      <ProblemsFilter />
    </ListPage>
  );
}
