// Pauses, resumes, promotes, aborts and rolls back. Which of them apply is the server's decision alone.

import { Cluster, ControlRolloutRequest_Action as Action } from "@proto/cluster_pb";
import { RolloutKind, TrialVerdict } from "@proto/service_pb";
import { ChevronsRight, OctagonX, Pause, Play, StepForward, Undo2 } from "lucide-react";
import { lazy, Suspense, type ComponentProps } from "react";
import { useCan } from "@/api/access";
import { call } from "@/api/client";
import { ActionButton } from "@/components/ActionButton";
import { Loading } from "@/components/States";
import { ActionsHint, showWarnings, type ServiceProps } from "../applications/actions";

const RevisionDiff = lazy(() => import("./RevisionDiff"));

type Offer = Omit<ComponentProps<typeof ActionButton>, "run"> & { action: Action };

function offers({ detail: { rollout }, summary: { name } }: ServiceProps): Offer[] {
  const skip = {
    title: `Promote all stages of ${name}?`,
    body: <p>Revision {rollout?.to} replaces every replica, without waiting at the remaining stages.</p>,
  };
  const ignore = {
    title: `Resume the rollout of ${name}?`,
    body: <p>A failure has paused it. It continues with the remaining replicas, and ignores the failures so far.</p>,
    danger: true,
  };
  const abort = {
    title: `Abort the rollout of ${name}?`,
    body: <p>Every replica returns to revision {rollout?.from}.</p>,
    danger: true,
  };
  const override = {
    title: `Override the trial of ${name}?`,
    body: <p>Revision {rollout?.to} has not passed its trial. It replaces the old replicas regardless.</p>,
    danger: true,
  };
  const hasFailedTrial = rollout?.trial?.verdict === TrialVerdict.FAILED;
  // A trial also runs while a stage waits for its promotion.
  const hasOpenTrial = rollout?.trial !== undefined && rollout.trial.verdict === undefined;
  const isOnTrial = hasFailedTrial || (hasOpenTrial && rollout.stageReachedAtMs === undefined);
  const promote = isOnTrial ? { confirm: override } : { variant: "primary" as const };
  // Resuming repeats a failed trial, and so ignores nothing.
  const resume = rollout?.pausedByUser || hasFailedTrial ? { variant: "primary" as const } : { confirm: ignore };
  return [
    { action: Action.PAUSE, children: "Pause", icon: Pause, done: "Rollout paused" },
    { action: Action.ABORT, children: "Abort", icon: OctagonX, done: "Rollout aborted", confirm: abort },
    { action: Action.PROMOTE_ALL, children: "Promote all", icon: ChevronsRight, done: "Promoted", confirm: skip },
    { action: Action.PROMOTE, children: "Promote", icon: StepForward, done: "Promoted", ...promote },
    { action: Action.RESUME, children: "Resume", icon: Play, done: "Rollout resumed", ...resume },
  ];
}

/** The buttons for the latest rollout. */
export function RolloutActions(props: ServiceProps) {
  const { rollout, rolloutActions, canRollBack, revisions } = props.detail;
  const { namespace, name: service, revision } = props.summary;
  if (!useCan("update", "services", namespace, service)) return null;
  // The source of a rollback is the revision that was given up. The history still offers it.
  const isUpdate = rollout?.kind === RolloutKind.UPDATE;
  const source = revisions.find(({ number }) => isUpdate && number === rollout.from && number !== revision);
  const valid = offers(props).filter(({ action }) => rolloutActions.includes(action));
  const control = (action: Action) => call(Cluster.method.controlRollout, { namespace, service, action });
  return (
    <div className="row wrap" role="group" aria-label="Rollout actions">
      {valid.map(({ action, ...button }) => (
        // With the key, a confirmation does not outlast the rollout that it describes.
        <ActionButton key={`${action} ${rollout?.to}`} run={() => control(action).then(showWarnings)} {...button} />
      ))}
      {canRollBack && source && !rolloutActions.includes(Action.ABORT) && (
        <RollbackButton key={source.number} {...props} to={source.number} />
      )}
    </div>
  );
}

/** Rolls back to a revision, after showing what that changes. */
export function RollbackButton({ detail, summary, to }: ServiceProps & { to: number }) {
  const { namespace, name, revision } = summary;
  const body = (
    <>
      <p>A rollout makes these changes to revision {revision}, but keeps the current number of replicas.</p>
      <div className="diff-frame">
        <Suspense fallback={<Loading />}>
          <RevisionDiff service={summary} from={revision} to={to} />
        </Suspense>
      </div>
      <ActionsHint detail={detail} />
    </>
  );
  return (
    <ActionButton
      icon={Undo2}
      run={() => call(Cluster.method.rollbackService, { namespace, service: name, toRevision: to }).then(showWarnings)}
      done={`Rolling ${name} back to revision ${to}`}
      confirm={{ title: `Roll ${name} back to revision ${to}?`, body, label: "Roll back", danger: true, wide: true }}
    >
      {`Roll back to ${to}`}
    </ActionButton>
  );
}
