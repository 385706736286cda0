// A terminal belongs to one replica, so the tab of a service leads to the page of a replica.

import { Phase } from "@proto/service_pb";
import { Summaries, type ServiceSummary } from "@proto/summaries_pb";
import { SquareTerminal } from "lucide-react";
import { Redirect } from "wouter";
import { useStream } from "@/api/query";
import { Card } from "@/components/Page";
import { Empty, Loaded } from "@/components/States";
import { paths } from "@/paths";
import { isAsleep } from "./cells";

/** Continues to the terminal of a running replica, preferably a ready one. */
export function ServiceTerminal({ service }: { service: ServiceSummary }) {
  const { namespace, name } = service;
  const query = useStream(Summaries.method.watchReplicas, { namespace, service: name });
  const running = query.data?.replicas.filter(({ phase }) => phase === Phase.RUNNING) ?? [];
  const replica = running.find(({ ready }) => ready) ?? running[0];
  if (replica) return <Redirect replace href={paths.replica(namespace, name, replica.id, "terminal")} />;
  return (
    <Card flush>
      <Loaded query={query}>
        {() => (
          <Empty icon={SquareTerminal} title="No replica is running">
            {isAsleep(service)
              ? "The service is asleep. Wake it to open a terminal."
              : "The terminal opens as soon as one is."}
          </Empty>
        )}
      </Loaded>
    </Card>
  );
}
