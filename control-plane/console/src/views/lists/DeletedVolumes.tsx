// The deleted and replaced volumes that nodes still keep, as in `gantry volume ls --deleted`.

import { Cluster } from "@proto/cluster_pb";
import type { RecoverableVolume } from "@proto/volume_backup_pb";
import { ArchiveRestore } from "lucide-react";
import type { ReactNode } from "react";
import { useCan } from "@/api/access";
import { call } from "@/api/client";
import { useQuery } from "@/api/query";
import { Badge } from "@/components/Badge";
import { DialogButton } from "@/components/DialogButton";
import { Notice } from "@/components/States";
import { Time } from "@/components/Time";
import { useParam } from "@/paths";
import { QuestionDialog } from "../actions/parts";
import { AdoptDialog } from "../actions/volumes";
import { actionsColumn, Detailed, ListPage, Name, type List } from "./parts";

/** Every node is asked. */
const REFRESH_MS = 15_000;

function Actions({ row, refresh }: { row: RecoverableVolume; refresh: () => void }) {
  const { volume, copy, node, obstacle } = row;
  const place = node && ` on ${node}`;
  const mayReplace = useCan("update", "volumes");
  const question = {
    title: `Undelete ${volume}?`,
    label: "Undelete",
    body: `It becomes a volume${place} again, and a service that mounts it starts on this data.`,
    isHarmless: true,
    run: () => call(Cluster.method.undeleteVolume, { copy, node }).then(refresh),
    done: `Recovered ${volume}${place}`,
  };
  return (
    <>
      <DialogButton small when={!obstacle} dialog={(props) => <QuestionDialog {...props} {...question} />}>
        Undelete
      </DialogButton>
      <DialogButton
        small
        when={mayReplace && obstacle !== "" && node !== ""}
        dialog={(props) => <AdoptDialog {...props} namespace="" {...{ volume, copy, node }} />}
      >
        Use this copy
      </DialogButton>
    </>
  );
}

/** Needs `create nodes/proxy`. Its children are further filters. */
export function DeletedVolumes({ children }: { children: ReactNode }) {
  const [search] = useParam("q");
  const query = useQuery(Cluster.method.listRecoverableVolumes, {}, { refreshMs: REFRESH_MS });
  const list: List<RecoverableVolume> = {
    title: "Volumes",
    description: "Nodes keep deleted and replaced volumes for 24 hours, unless their disk is nearly full.",
    noun: "deleted volumes",
    icon: ArchiveRestore,
    advice: "",
    rowKey: ({ node, copy }) => `${node}/${copy}`,
    columns: [
      {
        header: "Volume",
        cell: ({ volume, copy }) => (
          <Detailed detail={copy}>
            <Name>{volume}</Name>
          </Detailed>
        ),
      },
      { header: "Node", width: "12%", optional: true, cell: ({ node }) => node },
      {
        header: "Status",
        cell: ({ isDeleted, obstacle }) => (
          <Detailed detail={obstacle && `the volume ${obstacle}`}>
            <Badge>{isDeleted ? "Deleted" : "Replaced"}</Badge>
          </Detailed>
        ),
      },
      { header: "Expires", width: "100px", optional: true, cell: ({ expiresAtMs }) => <Time ms={expiresAtMs} /> },
      actionsColumn("140px", (row) => <Actions row={row} refresh={query.refresh} />),
    ],
  };
  return (
    <ListPage
      list={list}
      query={query}
      rows={({ volumes }) => volumes.filter(({ volume, node }) => `${volume} ${node}`.includes(search))}
      pager={({ missingNodes }) =>
        missingNodes.length > 0 && (
          <Notice tone="warn" title="The list may be incomplete">
            No response from {missingNodes.join(", ")}.
          </Notice>
        )
      }
    >
      {children}
    </ListPage>
  );
}
