// Backs up, restores, promotes and recovers volumes.

import { Cluster, type VolumeMoveReply } from "@proto/cluster_pb";
import { MovePhase } from "@proto/volume_move_pb";
import { useState, type ReactNode } from "react";
import { call } from "@/api/client";
import { sleep } from "@/api/connection";
import { toApiError } from "@/api/errors";
import { useQuery } from "@/api/query";
import { ConfirmDialog } from "@/components/Dialog";
import type { Closable } from "@/components/DialogButton";
import { Checkbox } from "@/components/Fields";
import { Loaded, Notice } from "@/components/States";
import { toast } from "@/components/Toasts";
import { formatBytes, formatDateTime, plural } from "@/format";

/** A volume, named as in the CLI. */
interface VolumeProps extends Closable {
  namespace: string;
  volume: string;
}

/** The call lasts as long as the backup. */
const BACKUP_TIMEOUT_MS = 86_400_000;

/** The first call to a repository reads its index. */
const REPOSITORY_TIMEOUT_MS = 600_000;

const MOVE_POLL_MS = 1_000;

/** As restic shows it. */
const shortId = (id: string) => id.slice(0, 8);

/** `gantry volume backup`. `isNew` offers `--new-volume`. Needs `create volumes/snapshots`. */
export function BackupDialog({ namespace, volume, isNew, onClose }: VolumeProps & { isNew?: boolean }) {
  const [verify, setVerify] = useState(false);
  const [newVolume, setNewVolume] = useState(false);
  const backUp = async () => {
    const request = { namespace, volume, verify, newVolume };
    const reply = await call(Cluster.method.backUpVolume, request, { timeoutMs: BACKUP_TIMEOUT_MS });
    const { id = "", files = 0, sizeBytes = 0 } = reply.snapshot ?? {};
    const verified = reply.verification && `${plural(reply.verification.identicalFiles, "file")} verified`;
    toast(`Saved snapshot ${shortId(id)} with ${plural(files, "file")}, ${formatBytes(sizeBytes)}`, "ok", verified);
    for (const warning of reply.warnings) toast(warning, "warn");
  };
  return (
    <ConfirmDialog title={`Back up ${volume}`} label="Back up" onConfirm={backUp} onClose={onClose}>
      <p>
        Its policy applies, including the removal of old snapshots. Once started, the backup continues if you close this
        dialog.
      </p>
      <Checkbox checked={verify} onChange={setVerify}>
        Restore the snapshot to a scratch directory, and compare it with the volume
      </Checkbox>
      {isNew && (
        <Checkbox checked={newVolume} onChange={setNewVolume}>
          Continue with the new data, although the snapshots are of an earlier volume with this name
        </Checkbox>
      )}
    </ConfirmDialog>
  );
}

/** Reports the outcome of a replacement, which outlasts its dialog. */
async function follow(volume: string, started: VolumeMoveReply | undefined): Promise<void> {
  toast(`Restoring ${volume}`);
  const id = started?.volumeMove?.transfer?.id;
  while (id) {
    await sleep(MOVE_POLL_MS, new AbortController().signal);
    try {
      const { volumeMove, target } = await call(Cluster.method.getVolumeMove, { id });
      const { phase, failure } = volumeMove ?? {};
      if (phase === MovePhase.RETIRING || phase === MovePhase.DONE) return toast(`Restored ${volume} on ${target}`);
      if (phase === MovePhase.ABORTED || phase === MovePhase.STANDBY) {
        return toast(`${volume} was not restored`, "bad", failure);
      }
    } catch (thrown) {
      const { transient, message } = toApiError(thrown);
      if (!transient) return toast(`The outcome for ${volume} is unknown`, "warn", message);
    }
  }
}

/** The part that a restore, a promotion and an adoption share. `isUnreachable` offers `--force`. */
function ReplaceDialog(
  props: Closable & {
    title: string;
    volume: string;
    isUnreachable?: boolean;
    disabled?: boolean;
    start: (force: boolean) => Promise<VolumeMoveReply | undefined>;
    children?: ReactNode;
  },
) {
  const { volume, isUnreachable, start, children, ...dialog } = props;
  const [force, setForce] = useState(false);
  const replace = async () => void follow(volume, await start(force));
  return (
    <ConfirmDialog {...dialog} label="Replace the data" danger onConfirm={replace}>
      {children}
      <Notice tone="warn" title="Later writes are given up">
        The replicas that use the volume restart. Its node keeps the replaced data for 24 hours, under Volumes, Deleted.
      </Notice>
      {isUnreachable && (
        <Checkbox checked={force} onChange={setForce}>
          Its node is off. If it is only unreachable, two replicas will write to different copies.
        </Checkbox>
      )}
    </ConfirmDialog>
  );
}

type ReplaceProps = VolumeProps & { isUnreachable?: boolean };

/** `gantry volume restore`. Needs `update volumes` in the whole cluster, like the two below. */
export function RestoreDialog({ namespace, ...props }: ReplaceProps) {
  const { volume } = props;
  const query = useQuery(Cluster.method.listVolumeSnapshots, { namespace, volume });
  const [chosen, setChosen] = useState<string>();
  const snapshot = chosen ?? query.data?.snapshots.at(-1)?.id;
  const start = async (force: boolean) => {
    const request = { namespace, volume, snapshot, force };
    return (await call(Cluster.method.restoreVolume, request, { timeoutMs: REPOSITORY_TIMEOUT_MS })).started;
  };
  return (
    <ReplaceDialog {...props} title={`Restore ${volume}?`} disabled={!snapshot} start={start}>
      <Loaded query={query} rows={2}>
        {({ snapshots }) =>
          snapshots.length === 0 ? (
            <p>It has no snapshots.</p>
          ) : (
            <label className="field">
              Snapshot
              <select value={snapshot} onChange={(event) => setChosen(event.target.value)}>
                {snapshots.toReversed().map(({ id, takenAtMs, files, sizeBytes }) => (
                  <option key={id} value={id}>
                    {shortId(id)} · {formatDateTime(takenAtMs)} · {plural(files, "file")}, {formatBytes(sizeBytes)}
                  </option>
                ))}
              </select>
            </label>
          )
        }
      </Loaded>
    </ReplaceDialog>
  );
}

/** `gantry volume promote`. */
export function PromoteDialog({ namespace, ...props }: ReplaceProps) {
  const start = (force: boolean) => call(Cluster.method.promoteVolume, { namespace, volume: props.volume, force });
  return <ReplaceDialog {...props} title={`Continue ${props.volume} from its standby copy?`} start={start} />;
}

/** `gantry volume adopt --copy`. */
export function AdoptDialog({ namespace, copy, node, ...props }: VolumeProps & { copy: string; node?: string }) {
  const start = async () =>
    (await call(Cluster.method.adoptVolume, { namespace, volume: props.volume, copy, node })).started;
  return (
    <ReplaceDialog {...props} title={`Replace ${props.volume} with an earlier copy?`} start={start}>
      <p>
        The volume continues with the data of <code>{copy}</code>.
      </p>
    </ReplaceDialog>
  );
}
