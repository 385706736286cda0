// The diagnostics and the changes of a manifest, as lists.

import { Change_Action as Action, type PlannedPlacement } from "@proto/cluster_pb";
import {
  ManifestDiagnostic_Severity as Severity,
  type ManifestChange,
  type ManifestDiagnostic,
  type ManifestReply,
  type TextRange,
} from "@proto/manifests_pb";
import { Badge } from "@/components/Badge";
import { LinkButton } from "@/components/Button";
import { ACTIONS, Details, isEffective } from "@/components/ChangeList";
import { Prose } from "@/components/Prose";
import { TONE_ICONS } from "@/components/States";
import { capitalize, formatCount, plural } from "@/format";
import { paths } from "@/paths";

/** Errors and warnings, each with a button that leads to its place. */
export function Diagnostics(props: { diagnostics: ManifestDiagnostic[]; onReveal: (range: TextRange) => void }) {
  if (props.diagnostics.length === 0) return null;
  return (
    <ul className="list" aria-label="Problems">
      {props.diagnostics.map(({ severity, range, path, message, hint }, index) => {
        const tone = severity === Severity.WARNING ? "warn" : "bad";
        const Icon = TONE_ICONS[tone];
        return (
          <li key={index} className={`tone-${tone}`}>
            <Icon role="img" aria-label={tone === "bad" ? "Error" : "Warning"} />
            <div className="grow">
              <strong className="message">
                <Prose text={message} />
              </strong>
              {hint && (
                <p>
                  <Prose text={hint} />
                </p>
              )}
              <p className="place mono muted">
                {range && (
                  <button type="button" onClick={() => props.onReveal(range)}>
                    Line {range.line}:{range.column}
                  </button>
                )}
                {path}
              </p>
            </div>
          </li>
        );
      })}
    </ul>
  );
}

/** `1 to update, 2 to create`, or `1 updated, 2 created`. Empty if nothing changes. */
export function summarize(changes: ManifestChange[], isApplied: boolean): string {
  return ACTIONS.filter(isEffective)
    .map((entry) => ({ ...entry, count: changes.filter(({ action }) => action === entry.action).length }))
    .filter(({ count }) => count > 0)
    .map(({ count, planned, applied }) =>
      `${formatCount(count)} ${isApplied ? applied : `to ${planned}`}`.toLowerCase(),
    )
    .join(", ");
}

/** What happens, or has happened, to each object. */
export function Changes({ reply, isApplied }: { reply: ManifestReply; isApplied: boolean }) {
  const rows = ACTIONS.flatMap((entry) =>
    reply.changes.filter(({ action }) => action === entry.action).map((change) => ({ ...entry, change })),
  );
  if (rows.length === 0) return null;
  return (
    <ul className="list changes" aria-label="Changes">
      {rows.map(({ change, tone, planned, applied }, index) => (
        <li key={index}>
          <div className="row">
            <Badge tone={tone}>{isApplied ? applied : planned}</Badge>
            <span className="grow">
              <span className="muted">{capitalize(change.kind)}</span>{" "}
              <strong>
                {reply.namespaces.length > 1 && change.namespace ? `${change.namespace}/${change.name}` : change.name}
              </strong>
            </span>
            {change.action === Action.KEPT && <span className="muted">Not in the manifest</span>}
            {isApplied ? (
              <ServiceLink change={change} />
            ) : (
              change.rollout && <span className="muted">Replaces replicas</span>
            )}
          </div>
          <Details details={change.details} />
          {change.kind === "service" && (
            <Placements placements={reply.placements.filter(({ service }) => service === change.name)} />
          )}
        </li>
      ))}
    </ul>
  );
}

/** The kinds that the cluster runs as a service of the same name. */
const WORKLOADS = ["service", "Deployment", "StatefulSet", "DaemonSet"];

function ServiceLink({ change: { action, kind, namespace, name, rollout } }: { change: ManifestChange }) {
  if (!WORKLOADS.includes(kind) || (action !== Action.CREATE && action !== Action.UPDATE)) return null;
  const isRollout = action === Action.UPDATE && (rollout || kind !== "service");
  return (
    <LinkButton small href={paths.service(namespace, name, isRollout ? "rollout" : undefined)}>
      {isRollout ? "Watch the rollout" : "Open"}
    </LinkButton>
  );
}

const NODES_NAMED_MAX = 6;

function Placements({ placements }: { placements: PlannedPlacement[] }) {
  const placed = placements.filter(({ node }) => node);
  const total = placed.reduce((sum, { count }) => sum + count, 0);
  const nodes =
    placed.length > NODES_NAMED_MAX ? plural(placed.length, "node") : placed.map(({ node }) => node).join(", ");
  return (
    <>
      {total > 0 && (
        <p className="muted">
          {plural(total, "replica")} on {nodes}
        </p>
      )}
      {placements
        .filter(({ node }) => !node)
        .map(({ count, reason }) => (
          <p key={reason} className="tone-warn toned">
            {plural(count, "replica")} would not start yet: {reason}
          </p>
        ))}
    </>
  );
}
