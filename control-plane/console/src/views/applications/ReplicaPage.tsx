// One replica: its state and the reason for it, its usage, its logs and a terminal.

import { Summaries, type ReplicaSummary } from "@proto/summaries_pb";
import { SearchX } from "lucide-react";
import { useParams } from "wouter";
import { useCan } from "@/api/access";
import { useStream } from "@/api/query";
import { StatusBadge } from "@/components/Badge";
import { LinkButton } from "@/components/Button";
import { Card, Facts, Page } from "@/components/Page";
import { Empty, Loaded } from "@/components/States";
import { Time } from "@/components/Time";
import { UsageCharts } from "@/components/UsageCharts";
import { paths } from "@/paths";
import { crumbsOf, NodeLink } from "./cells";
import { ExplanationNotice } from "./Explanation";
import { LogViewer, TabbedContent, Terminal, type Tab } from "./TabbedContent";

export default function ReplicaPage() {
  const { namespace = "", service = "", replica: id = "", tab = "" } = useParams();
  const request = { namespace, service, window: { search: id }, includeEnded: true };
  const query = useStream(Summaries.method.watchReplicas, request);
  const replica = query.data?.replicas.find((one) => one.id === id);
  const back = <LinkButton href={paths.service(namespace, service)}>Show the current replicas</LinkButton>;
  return (
    <Page
      title={replica?.name ?? "Replica"}
      crumbs={crumbsOf(namespace, service)}
      badge={replica && <StatusBadge status={replica.status} />}
    >
      {replica ? (
        <Content key={id} replica={replica} tab={tab} />
      ) : (
        <Card flush>
          <Loaded query={query}>
            {() => (
              <Empty icon={SearchX} title="This replica does not exist" action={back}>
                The cluster keeps only the last few ended replicas of each slot.
              </Empty>
            )}
          </Loaded>
        </Card>
      )}
    </Page>
  );
}

function Content({ replica, tab }: { replica: ReplicaSummary; tab: string }) {
  const { namespace, service, id, containers } = replica;
  const tabs: Tab[] = [
    { id: "", label: "Overview", allowed: true, content: <Overview replica={replica} /> },
    {
      id: "logs",
      label: "Logs",
      allowed: useCan("get", "replicas/log", namespace),
      content: <LogViewer namespace={namespace} service={service} replica={id} containers={containers} />,
    },
    {
      id: "terminal",
      label: "Terminal",
      allowed: useCan("create", "replicas/exec", namespace),
      content: <Terminal namespace={namespace} replica={id} containers={containers} />,
    },
  ];
  return <TabbedContent tabs={tabs} current={tab} hrefOf={(other) => paths.replica(namespace, service, id, other)} />;
}

function Overview({ replica }: { replica: ReplicaSummary }) {
  const { namespace, service, id, name, status, node, address } = replica;
  const canMeasure = useCan("get", "metrics", namespace);
  const time = (ms: bigint | undefined) => ms !== undefined && <Time ms={ms} />;
  const facts = {
    ID: <span className="mono">{id}</span>,
    Node: <NodeLink name={node} />,
    Address: address && <span className="mono">{address}</span>,
    Revision: replica.revision,
    Restarts: replica.restarts,
    Containers: replica.containers.join(", "),
    Created: time(replica.createdAtMs),
    Started: time(replica.startedAtMs),
    "First ready": time(replica.readyAtMs),
    "Asked to stop": time(replica.stoppingAtMs),
    Ended: time(replica.endedAtMs),
  };
  return (
    <>
      {!replica.ready && <ExplanationNotice namespace={namespace} object={id} name={name} status={status} />}
      <Card>
        <Facts facts={facts} />
      </Card>
      {canMeasure && node && <UsageCharts scope={{ namespace, service, replica: id }} />}
    </>
  );
}
