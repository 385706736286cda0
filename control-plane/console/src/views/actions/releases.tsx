// Rolls an application back to one of its releases.

import { Cluster } from "@proto/cluster_pb";
import { useState } from "react";
import { call } from "@/api/client";
import { useOnce } from "@/api/query";
import { ChangeList, isEffective } from "@/components/ChangeList";
import { ConfirmDialog } from "@/components/Dialog";
import type { Closable } from "@/components/DialogButton";
import { Checkbox } from "@/components/Fields";
import { Loaded } from "@/components/States";
import { toast } from "@/components/Toasts";

/** `gantry compose rollback`. Release 0 is the server's default. It fails if a release is stored after its preview. */
export function RollbackDialog({
  namespace,
  release = 0,
  onClose,
}: Closable & { namespace: string; release?: number }) {
  const [rerunJobs, setRerunJobs] = useState(false);
  const [restoreSecrets, setRestoreSecrets] = useState(false);
  const request = { namespace, release, rerunJobs, restoreSecrets };
  const query = useOnce(JSON.stringify(request), async (signal) => {
    const { releases } = await call(Cluster.method.listReleases, { namespace }, { signal });
    const expectedCurrent = releases.at(-1)?.number;
    const trial = { ...request, expectedCurrent, dryRun: true };
    return { reply: await call(Cluster.method.rollbackProject, trial, { signal }), expectedCurrent };
  });
  const { reply, expectedCurrent } = query.data ?? {};
  const target = reply?.restored ?? release;
  const hasChanges = reply?.changes.some(isEffective);
  const rollBack = async () => {
    await call(Cluster.method.rollbackProject, { ...request, release: target, expectedCurrent });
    toast(`Rolling ${namespace} back to release ${target}`);
  };
  return (
    <ConfirmDialog
      wide
      danger
      title={`Roll ${namespace} back${target ? ` to release ${target}` : ""}?`}
      label="Roll back"
      disabled={query.loading || !hasChanges}
      onConfirm={rollBack}
      onClose={onClose}
    >
      <Loaded query={query} rows={3}>
        {({ reply }) => (
          <>
            <p>
              {hasChanges
                ? "These changes become a new release. The data in volumes stays as it is."
                : "This would change nothing."}
            </p>
            <ChangeList changes={reply.changes} />
          </>
        )}
      </Loaded>
      <Checkbox checked={rerunJobs} onChange={setRerunJobs}>
        Also restore jobs and migrations, which runs those again that differ (<code>--rerun-jobs</code>)
      </Checkbox>
      <Checkbox checked={restoreSecrets} onChange={setRestoreSecrets}>
        Also restore the earlier values of secrets (<code>--secrets</code>)
      </Checkbox>
    </ConfirmDialog>
  );
}
