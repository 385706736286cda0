// The actions on a service or a cron job. The server reports what applies, and whether the user may.

import { Cluster, ControlCronJobRequest_Action as CronAction, type ServiceReply } from "@proto/cluster_pb";
import type { ServiceDetail, ServiceSummary } from "@proto/summaries_pb";
import { Pause, Play, RotateCw, Scaling, Square, Sun, Trash2 } from "lucide-react";
import { useLocation } from "wouter";
import { useCan } from "@/api/access";
import { call } from "@/api/client";
import { ActionButton } from "@/components/ActionButton";
import { DialogButton } from "@/components/DialogButton";
import { Notice } from "@/components/States";
import { toast } from "@/components/Toasts";
import { capitalize } from "@/format";
import { paths } from "@/paths";
import { QuestionDialog } from "../actions/parts";
import { LifecycleDialog, ScaleDialog } from "../actions/services";
import { isAsleep, isCronJob, isJob } from "./cells";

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
  const mayDelete = useCan("delete", "services", namespace, service);
  // Stopping needs the permission for all services of the namespace.
  const maySuspend = useCan("update", "services", namespace);
  const [, navigate] = useLocation();
  const verb = summary.isStopped ? "Start" : "Stop";
  const hint = detail.actionsHint && `${capitalize(detail.actionsHint)}.`;
  const deletion = {
    title: `Delete ${service}?`,
    label: "Delete",
    body: `${summary.kubernetesObject || "The service"} is deleted with its replicas, history and logs. Its volumes are kept.`,
    run: () =>
      call(Cluster.method.delete, { namespace, services: [service] }).then(() =>
        navigate(paths.application(namespace)),
      ),
    done: `Deleting ${service}`,
  };
  return (
    <>
      {mayUpdate === undefined && <span hidden aria-busy />}
      {isAsleep(summary) && <WakeButton namespace={namespace} services={[service]} />}
      <DialogButton
        key={verb}
        icon={verb === "Start" ? Play : Square}
        when={maySuspend && detail.canRestart}
        dialog={(props) => <LifecycleDialog {...props} verb={verb} namespace={namespace} services={[service]} />}
      >
        {verb}
      </DialogButton>
      <DialogButton
        icon={Scaling}
        when={mayScale && detail.canScale}
        dialog={(props) => <ScaleDialog {...props} {...{ namespace, service, hint }} />}
      >
        Scale
      </DialogButton>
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
      <DialogButton icon={Trash2} when={mayDelete} dialog={(props) => <QuestionDialog {...props} {...deletion} />}>
        Delete
      </DialogButton>
    </>
  );
}

/** Wakes sleeping services without a request, like `gantry compose start`. Their dependencies wake with them. */
export function WakeButton({ namespace, services }: { namespace: string; services: string[] }) {
  const wake = () => call(Cluster.method.startServices, { namespace, services });
  return (
    useCan("update", "services", namespace) && (
      <ActionButton icon={Sun} run={wake} done={`Waking ${services.join(", ")}`}>
        Wake
      </ActionButton>
    )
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

function CronActions({ summary: { namespace, name: service, isSuspended } }: { summary: ServiceSummary }) {
  const control = (action: CronAction) => () =>
    call(Cluster.method.controlCronJob, { namespace, service, action }).then(showWarnings);
  const confirm = { title: `Run ${service} now?`, body: <p>A run starts outside the schedule.</p>, label: "Run" };
  return (
    <>
      {isSuspended ? (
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
