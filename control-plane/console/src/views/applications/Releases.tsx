// The releases of an application, as in `gantry compose history`.

import type { ListReleasesReply, Release } from "@proto/cluster_pb";
import { Undo2 } from "lucide-react";
import { useState } from "react";
import { useCan } from "@/api/access";
import { Badge } from "@/components/Badge";
import { Button } from "@/components/Button";
import { ChangeList, isEffective } from "@/components/ChangeList";
import { Dialog } from "@/components/Dialog";
import { DialogButton, type Closable } from "@/components/DialogButton";
import { Card, Facts } from "@/components/Page";
import { Time } from "@/components/Time";
import { RollbackDialog } from "../actions/releases";
import { formatImage } from "./cells";

const RELEASES_SHOWN = 5;

/** Lists the releases, newest first. An application without any gets no card. */
export function Releases({ namespace, history }: { namespace: string; history: ListReleasesReply | undefined }) {
  const [isExpanded, setExpanded] = useState(false);
  const mayUpdate = useCan("update", "services", namespace);
  const releases = history?.releases.toReversed() ?? [];
  if (releases.length === 0) return null;
  const more = !isExpanded && releases.length > RELEASES_SHOWN && (
    <Button small variant="ghost" onClick={() => setExpanded(true)}>
      Show all
    </Button>
  );
  return (
    <Card flush title="Releases" actions={more}>
      <ol className="list">
        {releases.slice(0, isExpanded ? undefined : RELEASES_SHOWN).map((release, index) => (
          <li key={release.number} className="row wrap">
            <strong>Release {release.number}</strong>
            {index === 0 && <Badge tone="info">Current</Badge>}
            {release.failedServices.length > 0 && <Badge tone="bad">Failed: {release.failedServices.join(", ")}</Badge>}
            <span className="muted grow truncate">{describe(release)}</span>
            <span className="muted">
              {release.author}, <Time ms={release.createdAtMs} />
            </span>
            <DialogButton small variant="ghost" when dialog={(props) => <ReleaseDialog {...props} release={release} />}>
              Details
            </DialogButton>
            <DialogButton
              small
              variant="ghost"
              icon={Undo2}
              when={mayUpdate && index > 0}
              dialog={(props) => <RollbackDialog {...props} namespace={namespace} release={release.number} />}
            >
              {`Roll back to ${release.number}`}
            </DialogButton>
          </li>
        ))}
      </ol>
    </Card>
  );
}

function describe({ restores, changes }: Release): string {
  const names = changes.filter(isEffective).map(({ name }) => name);
  return [restores > 0 && `Rollback to ${restores}`, names.join(", ")].filter(Boolean).join(": ");
}

function ReleaseDialog({ release, onClose }: Closable & { release: Release }) {
  const facts = release.images.map(({ service }) => [
    service,
    release.images
      .filter((other) => other.service === service)
      .map(({ image, digest }) => (
        <div key={image} className="mono" title={digest}>
          {formatImage(image)}
        </div>
      )),
  ]);
  return (
    <Dialog wide title={`Release ${release.number}`} onClose={onClose}>
      <div className="stack">
        <Facts facts={Object.fromEntries(facts)} />
        <ChangeList changes={release.changes} isApplied />
        <footer className="dialog-footer">
          <Button onClick={onClose}>Close</Button>
        </footer>
      </div>
    </Dialog>
  );
}
