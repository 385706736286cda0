// The buttons in the header of an application.

import type { ConditionCounts } from "@proto/summaries_pb";
import { Play, RotateCw, Scaling, Square, Trash2, Undo2 } from "lucide-react";
import { useCan } from "@/api/access";
import { DialogButton, type Closable } from "@/components/DialogButton";
import { DeleteApplicationDialog } from "../actions/deletion";
import { RollbackDialog } from "../actions/releases";
import { LifecycleDialog, ScaleDialog } from "../actions/services";

/** Offers what the user may do with all services. */
export function ApplicationActions(props: { namespace: string; counts: ConditionCounts; canRollBack: boolean }) {
  const { namespace, counts, canRollBack } = props;
  const mayUpdate = useCan("update", "services", namespace);
  const mayScale = useCan("update", "services/scale", namespace);
  const mayDeleteConfigs = useCan("delete", "configs", namespace);
  const mayDeleteSecrets = useCan("delete", "secrets", namespace);
  const mayDelete = useCan("delete", "services", namespace) && mayDeleteConfigs && mayDeleteSecrets;
  const lifecycle = (verb: "Start" | "Stop" | "Restart") => (dialog: Closable) => (
    <LifecycleDialog {...dialog} verb={verb} namespace={namespace} />
  );
  const { total, inactive, degraded, failed } = counts;
  return (
    <>
      <DialogButton icon={Play} when={mayUpdate && inactive + degraded + failed > 0} dialog={lifecycle("Start")}>
        Start
      </DialogButton>
      <DialogButton icon={Square} when={mayUpdate && inactive < total} dialog={lifecycle("Stop")}>
        Stop
      </DialogButton>
      <DialogButton icon={RotateCw} when={mayUpdate} dialog={lifecycle("Restart")}>
        Restart
      </DialogButton>
      <DialogButton icon={Scaling} when={mayScale} dialog={(dialog) => <ScaleDialog {...dialog} {...{ namespace }} />}>
        Scale
      </DialogButton>
      <DialogButton
        icon={Undo2}
        when={mayUpdate && canRollBack}
        dialog={(dialog) => <RollbackDialog {...dialog} namespace={namespace} />}
      >
        Roll back
      </DialogButton>
      <DialogButton
        icon={Trash2}
        when={mayDelete}
        dialog={(dialog) => <DeleteApplicationDialog {...dialog} namespace={namespace} />}
      >
        Delete
      </DialogButton>
    </>
  );
}
