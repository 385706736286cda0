// The servers and their quorum.

import type { ClusterStatusReply, ServerStatus } from "@proto/cluster_pb";
import { Server } from "lucide-react";
import { useIsStale } from "@/api/connection";
import { Badge, type Tone } from "@/components/Badge";
import { Card } from "@/components/Page";
import { plural } from "@/format";

/** Lists the servers with their roles. */
export function Servers({ cluster, hasQuorum }: { cluster: ClusterStatusReply; hasQuorum: boolean }) {
  const voters = cluster.servers.filter(({ voter }) => voter);
  const responding = voters.filter(({ reachable }) => reachable).length;
  const isKnown = voters.length > 0 && !voters.some(({ unknown }) => unknown);
  // The loss of the quorum is the only news on a stale page.
  const isStale = useIsStale() && hasQuorum;
  const tone = isStale ? "neutral" : !hasQuorum ? "bad" : isKnown && responding < voters.length ? "warn" : "ok";
  return (
    <Card
      title="Servers"
      className={isStale ? "" : "current"}
      description={isKnown && `${responding} of ${plural(voters.length, "voter")} reachable`}
      actions={
        <Badge dot tone={tone}>
          {isStale ? "Unknown" : hasQuorum ? "Quorum" : "No quorum"}
        </Badge>
      }
      flush
    >
      <ul className="list servers">
        {cluster.servers.map((server) => {
          const [label, tone] = roleOf(server);
          return (
            <li key={server.id} className="tone-neutral">
              <Server aria-hidden />
              <span className="grow mono">{server.address}</span>
              <span className="muted optional">{server.release}</span>
              <span className="server-role">
                <Badge tone={tone}>{label}</Badge>
              </span>
            </li>
          );
        })}
      </ul>
    </Card>
  );
}

function roleOf({ unknown, reachable, lagging, leader, voter }: ServerStatus): [string, Tone] {
  if (unknown) return ["Unknown", "neutral"];
  if (!reachable) return ["Unreachable", "bad"];
  if (lagging) return ["Lagging", "warn"];
  if (leader) return ["Leader", "info"];
  return [voter ? "Follower" : "Learner", "neutral"];
}
