// Stops, starts, restarts and scales services. The server selects them, and a dry run lists them.

import { Cluster } from "@proto/cluster_pb";
import { Summaries } from "@proto/summaries_pb";
import { useState } from "react";
import { call } from "@/api/client";
import { useQuery, useStream } from "@/api/query";
import { Warnings } from "@/components/ChangeList";
import { ConfirmDialog } from "@/components/Dialog";
import type { Closable } from "@/components/DialogButton";
import { Loaded, Notice } from "@/components/States";
import { toast } from "@/components/Toasts";
import { plural } from "@/format";
import { isAsleep } from "../applications/cells";
import { Names } from "./parts";

const LIFECYCLE = {
  Stop: {
    method: Cluster.method.stopServices,
    progress: "Stopping",
    effect:
      "These services stop serving until they are started again. Their files, volumes and replica counts are kept.",
  },
  Start: {
    method: Cluster.method.startServices,
    progress: "Starting",
    effect: "These services start, each after its dependencies. Completed jobs and migrations do not run again.",
  },
  Restart: {
    method: Cluster.method.restartServices,
    progress: "Restarting",
    effect:
      "The replicas of these services stop and start in turn, with their files. A service with one replica is down meanwhile. Stopped services start, and jobs and migrations run again.",
  },
};

interface LifecycleProps extends Closable {
  verb: keyof typeof LIFECYCLE;
  namespace: string;
  /** Empty selects the whole application. */
  services?: string[];
}

/** `gantry compose stop`, `start` or `restart`. Needs `update services`. */
export function LifecycleDialog({ verb, namespace, services = [], onClose }: LifecycleProps) {
  const { method, progress, effect } = LIFECYCLE[verb];
  const request = { namespace, services, all: services.length === 0 };
  const preview = useQuery(method, { ...request, dryRun: true });
  const subject = services.join(", ") || namespace;
  return (
    <ConfirmDialog
      title={`${verb} ${subject}?`}
      label={verb}
      danger={verb !== "Start"}
      disabled={!preview.data?.changes.length}
      onConfirm={() => call(method, request).then(() => toast(`${progress} ${subject}`))}
      onClose={onClose}
    >
      <Loaded query={preview} rows={2}>
        {({ changes }) =>
          changes.length === 0 ? (
            <p>There is nothing to {verb.toLowerCase()}.</p>
          ) : (
            <>
              <p>{effect}</p>
              <Names label="Affected services" names={changes.map(({ name }) => name)} />
              <Warnings changes={changes} />
            </>
          )
        }
      </Loaded>
    </ConfirmDialog>
  );
}

/** The largest number that the request can carry. The server has a lower limit, and names it. */
const UINT32_MAX = 2 ** 32 - 1;

/** The largest window of a summary. */
const SERVICES_MAX = 500;

/** `gantry service scale`, for one service or for any of an application. Needs `update services/scale`. */
export function ScaleDialog(props: Closable & { namespace: string; service?: string; hint?: string }) {
  const { namespace, service, hint, onClose } = props;
  const window = { limit: SERVICES_MAX, search: service && `${namespace}/${service}` };
  const query = useStream(Summaries.method.watchServices, { namespace, window });
  const [texts, setTexts] = useState(new Map<string, string>());
  const rows = (query.data?.services ?? [])
    .filter(({ name, mode }) => (service ? name === service : mode === "replicated"))
    .toSorted((a, b) => a.name.localeCompare(b.name))
    .map((summary) => {
      const { name, replicas: counts, isStopped } = summary;
      // A stopped or sleeping service desires no replicas, whatever its count.
      const current = isStopped || isAsleep(summary) ? undefined : (counts?.desired ?? 0);
      const placeholder = isAsleep(summary) ? "Asleep" : "Stopped";
      const text = texts.get(name) ?? `${current ?? ""}`;
      return { name, text, placeholder, current, replicas: text === "" ? current : Number(text) };
    });
  const changed = rows.flatMap(({ name, current, replicas }) =>
    replicas === undefined || replicas === current ? [] : [{ name, replicas, removed: (current ?? 0) - replicas }],
  );
  const scale = async () => {
    for (const { name, replicas } of changed) {
      const { warnings } = await call(Cluster.method.scaleService, { namespace, service: name, replicas });
      for (const warning of warnings) toast(warning, "warn");
      toast(`Scaling ${name} to ${plural(replicas, "replica")}`);
    }
  };
  const reduced = changed.filter(({ replicas, removed }) => removed > 0 && replicas >= 0);
  return (
    <ConfirmDialog
      title={`Scale ${service ?? namespace}`}
      label="Scale"
      danger={reduced.length > 0}
      disabled={changed.length === 0}
      onConfirm={scale}
      onClose={onClose}
    >
      <Loaded query={query} rows={2}>
        {() =>
          rows.length === 0 ? (
            <p>No service has a number of replicas.</p>
          ) : (
            rows.map(({ name, text, placeholder }) => (
              <label key={name} className="row count">
                <span className="grow truncate">{service ? "Replicas" : name}</span>
                <input
                  type="number"
                  min={0}
                  max={UINT32_MAX}
                  placeholder={placeholder}
                  value={text}
                  onChange={(event) => setTexts(new Map(texts).set(name, event.target.value))}
                />
              </label>
            ))
          )
        }
      </Loaded>
      {reduced.map(({ name, replicas, removed }) => (
        <Notice key={name} tone="warn">
          {replicas === 0 ? `${name} stops serving.` : `This stops ${plural(removed, "replica")} of ${name}.`}
        </Notice>
      ))}
      {hint && <p className="muted">{hint}</p>}
    </ConfirmDialog>
  );
}
