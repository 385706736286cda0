// A rollout as it happens: its progress, the actions that apply to it, and its time line.

import { RolloutKind, RolloutState, TrialVerdict, type Rollout, type Trial } from "@proto/service_pb";
import type { RevisionSummary } from "@proto/summaries_pb";
import { ArrowRight, Check } from "lucide-react";
import { Link } from "wouter";
import { Badge, type Tone } from "@/components/Badge";
import type { RowWindow } from "@/components/Filters";
import { Card } from "@/components/Page";
import { Notice } from "@/components/States";
import { Time } from "@/components/Time";
import { capitalize, formatCount } from "@/format";
import { paths } from "@/paths";
import type { ServiceProps } from "../applications/actions";
import { formatImage } from "../applications/cells";
import { ExplanationNotice, isProblem } from "../applications/Explanation";
import { RolloutActions } from "./RolloutActions";
import { Timeline } from "./Timeline";
import "./rollout.css";

/** The latest rollout of a service. One that was never updated has only a time line. */
export function RolloutTab({ window, ...service }: ServiceProps & { window: RowWindow }) {
  const { rollout } = service.detail;
  const { namespace, name, status } = service.summary;
  return (
    <>
      {rollout ? (
        <Progress rollout={rollout} {...service} />
      ) : (
        <Notice tone="neutral">
          This service has had no rollout yet. The next change of its spec appears here as it happens.
        </Notice>
      )}
      {isProblem(status) && !(rollout?.state === RolloutState.PAUSED && rollout.pausedByUser) && (
        <ExplanationNotice namespace={namespace} object={name} name={name} status={status} />
      )}
      <Timeline window={window} {...service} />
    </>
  );
}

const STATES: Record<RolloutState, [string, Tone]> = {
  [RolloutState.UNSPECIFIED]: ["Unknown", "neutral"],
  [RolloutState.RUNNING]: ["In progress", "info"],
  [RolloutState.PAUSED]: ["Paused", "warn"],
  [RolloutState.COMPLETED]: ["Completed", "ok"],
  [RolloutState.SUPERSEDED]: ["Superseded", "neutral"],
};

function Progress({ rollout, detail, summary }: ServiceProps & { rollout: Rollout }) {
  const { to, kind, state, message, blocked } = rollout;
  const [label, tone] = STATES[state] ?? STATES[RolloutState.UNSPECIFIED];
  const note = !isProblem(summary.status) && (blocked?.summary || message);
  return (
    <Card className="rollout">
      <div className="row wrap rollout-header">
        <div className="grow">
          <div className="row wrap">
            <h2>
              {kind === RolloutKind.ROLLBACK ? "Rollback" : "Rollout"} to revision {to}
            </h2>
            <span role="status">
              <Badge tone={tone}>{label}</Badge>
            </span>
          </div>
          <Change rollout={rollout} detail={detail} summary={summary} />
        </div>
        <RolloutActions detail={detail} summary={summary} />
      </div>
      <div className="shares">
        <Shares revisions={detail.revisions} target={to} desired={summary.replicas?.desired ?? 0} />
        {detail.stages > 0 && <Stages rollout={rollout} count={detail.stages} />}
      </div>
      {rollout.trial && (
        <TrialLine trial={rollout.trial} logs={paths.service(summary.namespace, summary.name, "logs")} />
      )}
      {note && <p className="muted">{capitalize(note)}</p>}
    </Card>
  );
}

const VERDICTS: Record<TrialVerdict, [string, Tone]> = {
  [TrialVerdict.UNSPECIFIED]: ["On trial", "info"],
  [TrialVerdict.PASSED]: ["Trial passed", "ok"],
  [TrialVerdict.NOT_JUDGED]: ["Not judged", "neutral"],
  [TrialVerdict.FAILED]: ["Trial failed", "warn"],
  [TrialVerdict.OVERRIDDEN]: ["Trial overridden", "warn"],
};

/** The verdict or the current share, and the figures of both revisions. */
function TrialLine({ trial, logs }: { trial: Trial; logs: string }) {
  const { verdict, sharePpm, summary, isInPlace, awaitsTest } = trial;
  const [label, tone] = VERDICTS[verdict ?? TrialVerdict.UNSPECIFIED] ?? VERDICTS[TrialVerdict.UNSPECIFIED];
  const percent = Number((sharePpm / 10_000).toPrecision(2));
  const hasShare = verdict === undefined && !isInPlace && !awaitsTest;
  const note = verdict === undefined && awaitsTest ? "waiting for its test" : summary;
  return (
    <p className="row wrap">
      <Badge tone={tone}>{hasShare ? `${label} with ${percent} % of the traffic` : label}</Badge>
      <span className="muted">{capitalize(note)}</span>
      {verdict === TrialVerdict.FAILED && (
        <Link className="link" href={logs}>
          Logs
        </Link>
      )}
    </p>
  );
}

/** The images before and after, and the link to all changes. */
function Change({ rollout, detail, summary }: ServiceProps & { rollout: Rollout }) {
  const { from, to } = rollout;
  const imagesOf = (number: number) =>
    detail.revisions
      .find((revision) => revision.number === number)
      ?.images.map(formatImage)
      .join(", ");
  const hasSource = from !== 0 && from !== to;
  return (
    <div className="row wrap muted">
      {hasSource && imagesOf(from) !== imagesOf(to) && (
        <>
          <span className="mono">{imagesOf(from) ?? `revision ${from}`}</span>
          <ArrowRight role="img" aria-label="to" />
        </>
      )}
      <span className="mono">{imagesOf(to)}</span>·
      <span>
        started <Time ms={rollout.startedAtMs} />
      </span>
      {hasSource && (
        <Link className="link" href={paths.revision(summary.namespace, summary.name, to, from)}>
          What changed
        </Link>
      )}
    </div>
  );
}

/** The replicas of the whole service by revision, also those beyond the time line's page. */
function Shares({ revisions, target, desired }: { revisions: RevisionSummary[]; target: number; desired: number }) {
  const { ready = 0, replicas = 0 } = revisions.find(({ number }) => number === target) ?? {};
  const old = revisions.reduce((sum, revision) => sum + (revision.number === target ? 0 : revision.ready), 0);
  const shares = [
    { look: "new serving", count: ready, label: `of ${formatCount(desired)} new replicas serving` },
    { look: "new starting", count: Math.max(replicas - ready, 0), label: "new, not serving" },
    { look: "old serving", count: old, label: "old serving" },
  ];
  const total = Math.max(desired, ready + old, replicas + old, 1);
  return (
    <>
      <div className="shares-bar">
        {shares.map(({ look, count }) => (
          <span key={look} className={`life ${look}`} style={{ width: `${(100 * count) / total}%` }} />
        ))}
      </div>
      <ul className="legend">
        {shares.map(
          ({ look, count, label }, index) =>
            (index === 0 || count > 0) && (
              <li key={look}>
                <span className={`life ${look}`} />
                <span>
                  <strong>{formatCount(count)}</strong> {label}
                </span>
              </li>
            ),
        )}
      </ul>
    </>
  );
}

/** The stages of a canary or blue-green rollout. */
function Stages({ rollout: { stage, stageReachedAtMs, state }, count }: { rollout: Rollout; count: number }) {
  const current = state === RolloutState.COMPLETED ? count + 1 : stage;
  return (
    <ol className="stages" aria-label="Stages">
      {Array.from({ length: count + 1 }, (_, index) => (
        <li key={index} aria-current={index === current ? "step" : undefined} data-done={index < current}>
          <span className="stage-number">{index < current ? <Check role="img" aria-label="Done:" /> : index + 1}</span>
          {index < count ? `Stage ${index + 1}` : "All replicas"}
          {index === current && stageReachedAtMs !== undefined && (
            <span className="muted">
              reached <Time ms={stageReachedAtMs} />
            </span>
          )}
        </li>
      ))}
    </ol>
  );
}
