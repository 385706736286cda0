// The revisions of a service, and the difference between any two. The selection is in the address.

import type { RevisionSummary } from "@proto/summaries_pb";
import { Link } from "wouter";
import { useCan } from "@/api/access";
import { Badge } from "@/components/Badge";
import { Card } from "@/components/Page";
import { Time } from "@/components/Time";
import { capitalize, plural } from "@/format";
import { paths, useParam } from "@/paths";
import type { ServiceProps } from "../applications/actions";
import { formatImage } from "../applications/cells";
import RevisionDiff from "./RevisionDiff";
import { RollbackButton } from "./RolloutActions";

/** The list of revisions, next to the changes that the selected one made. */
export default function HistoryTab({ detail, summary }: ServiceProps) {
  const { revisions, canRollBack } = detail;
  const { namespace, name, revision: current } = summary;
  const to = revisionIn(useParam("to")[0]) ?? current;
  const [base, setBase] = useParam("from");
  const from = base ? revisionIn(base) : revisions.find(({ number }) => number < to)?.number;
  const mayUpdate = useCan("update", "services", namespace, name);
  const actions = (
    <>
      <select aria-label="Compare with" value={from ?? "none"} onChange={(event) => setBase(event.target.value)}>
        <option value="none">Whole spec</option>
        {revisions.map(
          ({ number }) =>
            number !== to && (
              <option key={number} value={number}>
                Changes from revision {number}
              </option>
            ),
        )}
      </select>
      {mayUpdate && canRollBack && to !== current && (
        <RollbackButton key={to} detail={detail} summary={summary} to={to} />
      )}
    </>
  );
  return (
    <div className="history">
      <Card flush title="Revisions">
        <ol className="revisions">
          {revisions.map((revision) => (
            <li key={revision.number}>
              <Link
                replace
                href={paths.revision(namespace, name, revision.number)}
                aria-current={revision.number === to || undefined}
              >
                <Revision revision={revision} isCurrent={revision.number === current} />
              </Link>
            </li>
          ))}
        </ol>
      </Card>
      <Card flush title={`Revision ${to}`} actions={actions}>
        <RevisionDiff key={`${from} ${to}`} service={summary} from={from} to={to} />
      </Card>
    </div>
  );
}

function revisionIn(text: string): number | undefined {
  return /^[1-9]\d{0,8}$/.test(text) ? Number(text) : undefined;
}

function Revision({ revision, isCurrent }: { revision: RevisionSummary; isCurrent: boolean }) {
  const { number, cause, images, replicas, createdAtMs } = revision;
  return (
    <>
      <span className="row">
        <strong>Revision {number}</strong>
        {isCurrent && <Badge tone="ok">Current</Badge>}
        <span className="muted push">
          <Time ms={createdAtMs} />
        </span>
      </span>
      <span className="muted truncate">
        {capitalize(cause)} · {images.map(formatImage).join(", ")}
        {replicas > 0 && ` · ${plural(replicas, "replica")}`}
      </span>
    </>
  );
}
