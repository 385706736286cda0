// Scales and restarts a service, and controls a cron job. The server reports what applies, and whether the user may.

import { Cluster, ControlCronJobRequest_Action as CronAction, type ServiceReply } from "@proto/cluster_pb";
import type { ServiceDetail, ServiceSummary } from "@proto/summaries_pb";
import { Pause, Play, RotateCw, Scaling } from "lucide-react";
import { useState } from "react";
import { useCan } from "@/api/access";
import { call } from "@/api/client";
import { ActionButton } from "@/components/ActionButton";
import { Button } from "@/components/Button";
import { ConfirmDialog } from "@/components/Dialog";
import { Notice } from "@/components/States";
import { toast } from "@/components/Toasts";
import { capitalize, plural } from "@/format";
import { isCronJob, isJob } from "./cells";

/** A service as its stream reports it. */
export interface ServiceProps {
  detail: ServiceDetail;
  summary: ServiceSummary;
}

/** Shows the warnings of a change. */
export function showWarnings({ warnings }: ServiceReply): void {
  for (const warning of warnings) toast(warning, "warn");
}

/** The server's note on scaling and rolling back, if it has one. */
export function ActionsHint({ detail: { actionsHint } }: { detail: ServiceDetail }) {
  return actionsHint && <p className="muted">{capitalize(actionsHint)}.</p>;
}

/** The buttons in the header of a service. */
export function ServiceActions({ detail, summary }: ServiceProps) {
  const { namespace, name: service } = summary;
  const mayScale = useCan("update", "services/scale", namespace, service);
  const mayUpdate = useCan("update", "services", namespace, service);
  const [isScaling, setScaling] = useState(false);
  return (
    <>
      {(mayScale === undefined || mayUpdate === undefined) && <span hidden aria-busy />}
      {mayScale && detail.canScale && (
        <Button icon={Scaling} onClick={() => setScaling(true)}>
          Scale
        </Button>
      )}
      {isScaling && <ScaleDialog detail={detail} summary={summary} onClose={() => setScaling(false)} />}
      {mayUpdate && isCronJob(summary) && <CronActions summary={summary} />}
      {mayUpdate && detail.canRestart && !isCronJob(summary) && (
        <ActionButton
          icon={RotateCw}
          run={() => call(Cluster.method.restartService, { namespace, service }).then(showWarnings)}
          done={`Restarting ${service}`}
          confirm={{ title: `Restart ${service}?`, body: <RestartEffects summary={summary} /> }}
        >
          Restart
        </ActionButton>
      )}
    </>
  );
}

function RestartEffects({ summary }: { summary: ServiceSummary }) {
  if (isJob(summary)) return <p>The job runs again from the start, even if it has completed.</p>;
  return (
    <>
      <p>A rollout replaces every replica with a new one of the same spec.</p>
      {summary.isRollingOut && (
        <Notice tone="warn">
          It replaces the rollout in progress and uses the spec of revision {summary.revision}. To keep the previous
          revision, abort that rollout instead.
        </Notice>
      )}
    </>
  );
}

function CronActions({ summary: { namespace, name: service, status } }: { summary: ServiceSummary }) {
  const control = (action: CronAction) => () =>
    call(Cluster.method.controlCronJob, { namespace, service, action }).then(showWarnings);
  const confirm = { title: `Run ${service} now?`, body: <p>A run starts outside the schedule.</p>, label: "Run" };
  return (
    <>
      {status?.label === "suspended" ? (
        <ActionButton icon={Play} run={control(CronAction.RESUME)} done={`Resumed ${service}`}>
          Resume
        </ActionButton>
      ) : (
        <ActionButton icon={Pause} run={control(CronAction.SUSPEND)} done={`Suspended ${service}`}>
          Suspend
        </ActionButton>
      )}
      <ActionButton icon={Play} run={control(CronAction.RUN)} done={`Started a run of ${service}`} confirm={confirm}>
        Run now
      </ActionButton>
    </>
  );
}

/** The largest number that the request can carry. The server has a lower limit, and names it. */
const UINT32_MAX = 2 ** 32 - 1;

function ScaleDialog({ detail, summary, onClose }: ServiceProps & { onClose: () => void }) {
  const { namespace, name: service } = summary;
  const current = summary.replicas?.desired ?? 0;
  const [text, setText] = useState(`${current}`);
  const replicas = text === "" ? current : Number(text);
  const scale = async () => {
    showWarnings(await call(Cluster.method.scaleService, { namespace, service, replicas }));
    toast(`Scaling ${service} to ${plural(replicas, "replica")}`);
  };
  const [title, isFewer] = [`Scale ${service}`, replicas < current];
  return (
    <ConfirmDialog title={title} label="Scale" danger={isFewer} onConfirm={scale} onClose={onClose}>
      <label className="field">
        Replicas
        <input type="number" required min={0} max={UINT32_MAX} value={text} onChange={(e) => setText(e.target.value)} />
      </label>
      {isFewer && replicas >= 0 && (
        <Notice tone="warn">
          {replicas === 0 ? "The service stops serving." : `This stops ${plural(current - replicas, "replica")}.`}
        </Notice>
      )}
      <ActionsHint detail={detail} />
    </ConfirmDialog>
  );
}
