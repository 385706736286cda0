// What a request changes, object by object.

import { Change_Action as Action, type Change, type ChangeDetail } from "@proto/cluster_pb";
import { Kind } from "@proto/resources_pb";
import { formatConstant } from "@/format";
import { Badge, type Tone } from "./Badge";
import { Notice } from "./States";
import { Prose } from "./Prose";

/** The actions in the order in which they are listed. */
export const ACTIONS: { action: Action; tone: Tone; planned: string; applied: string }[] = [
  { action: Action.DELETE, tone: "bad", planned: "Delete", applied: "Deleted" },
  { action: Action.UPDATE, tone: "info", planned: "Update", applied: "Updated" },
  { action: Action.CREATE, tone: "ok", planned: "Create", applied: "Created" },
  { action: Action.KEPT, tone: "warn", planned: "Keep", applied: "Kept" },
  { action: Action.UNCHANGED, tone: "neutral", planned: "Unchanged", applied: "Unchanged" },
];

/** Returns whether an object is created, updated or deleted. */
export const isEffective = ({ action }: { action: Action }) => action !== Action.KEPT && action !== Action.UNCHANGED;

/** The changed objects, and the warnings of all. */
export function ChangeList({ changes, isApplied }: { changes: Change[]; isApplied?: boolean }) {
  const rows = ACTIONS.filter(isEffective).flatMap((entry) =>
    changes.filter(({ action }) => action === entry.action).map((change) => ({ ...entry, change })),
  );
  return (
    <>
      {rows.length > 0 && (
        <ul className="list changes framed" aria-label="Changes" tabIndex={0}>
          {rows.map(({ change: { kind, name, details, warnings, action }, tone, planned, applied }, index) => (
            <li key={index}>
              <div className="row">
                <Badge tone={tone}>{isApplied ? applied : planned}</Badge>
                <span className="muted">{formatConstant(Kind[kind] ?? "")}</span> <strong>{name}</strong>
              </div>
              {/* The last details repeat the warnings. */}
              {action === Action.UPDATE && <Details details={details.slice(0, details.length - warnings.length)} />}
            </li>
          ))}
        </ul>
      )}
      <Warnings changes={changes} />
    </>
  );
}

/** What may not have the intended effect. */
export function Warnings({ changes }: { changes: Change[] }) {
  return changes.flatMap(({ name, warnings }, position) =>
    warnings.map((warning, index) => (
      <Notice key={`${position} ${index}`} tone="warn" title={name}>
        <Prose text={warning} />
      </Notice>
    )),
  );
}

/** The changed fields of one object. */
export function Details({ details }: { details: ChangeDetail[] }) {
  return details.length > 0 && <div className="details mono">{details.map(toDetail)}</div>;
}

/** Colours the parts of `FIELD: OLD -> NEW` or `FIELD: VALUE`. */
function toDetail({ field, before, text }: ChangeDetail, index: number) {
  return (
    <p key={index}>
      <span className="muted">{field && `${field}: `}</span>
      {before !== undefined ? (
        <>
          <span className="tone-bad toned">{before}</span> → <span className="tone-ok toned">{text}</span>
        </>
      ) : (
        text
      )}
    </p>
  );
}
