// States on every view that its data is out of date, or that the cluster accepts no changes.

import { CloudOff, TriangleAlert } from "lucide-react";
import { hasQuorum, staleness } from "@/api/connection";
import { useStore } from "@/api/store";
import { capitalize, formatClock } from "@/format";

/** A live region that is empty while all is well. */
export function Banner() {
  const stale = useStore(staleness);
  const isWritable = useStore(hasQuorum);
  return (
    <div className="banners" role="status" aria-label="Connection">
      {stale && isWritable && (
        <div className="banner tone-warn">
          <CloudOff aria-hidden />
          <span className="grow">
            <strong>Stale since {formatClock(stale.sinceMs)}.</strong> {capitalize(stale.reason)}. Reconnecting…
          </span>
          <span className="spinner" />
        </div>
      )}
      {!isWritable && (
        <div className="banner tone-bad">
          <TriangleAlert aria-hidden />
          <span>
            <strong>The servers have no quorum.</strong> This page shows the last known state, and changes fail until a
            leader is elected.
          </span>
        </div>
      )}
    </div>
  );
}
