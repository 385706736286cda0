// Deletes an application. Only the services that the dialog has listed are deleted.

import { Cluster, VolumeDisposition } from "@proto/cluster_pb";
import { Kind } from "@proto/resources_pb";
import { Semantics } from "@proto/service_spec_pb";
import { useState } from "react";
import { useLocation } from "wouter";
import { useCan } from "@/api/access";
import { call } from "@/api/client";
import { useOnce } from "@/api/query";
import { listResources } from "@/api/resources";
import { ChangeList } from "@/components/ChangeList";
import { ConfirmDialog } from "@/components/Dialog";
import type { Closable } from "@/components/DialogButton";
import { Checkbox, TextField } from "@/components/Fields";
import { Loaded, Notice } from "@/components/States";
import { toast } from "@/components/Toasts";
import { Names } from "./parts";

/** Returns the requests that delete the application, and what they would do. */
async function plan(namespace: string, withVolumes: boolean, signal: AbortSignal) {
  const listed = await listResources(Kind.SERVICE, namespace, signal);
  const services = listed.flatMap(({ spec }) => (spec.case === "service" && !spec.value.deleting ? [spec.value] : []));
  const outside = services.filter(({ spec, owner }) => spec?.behavior?.semantics === Semantics.KUBERNETES && !owner);
  const project = { namespace, services: services.map(({ name }) => name), ofManifest: true };
  const others = { namespace, services: outside.map(({ name }) => name) };
  const dryRun = (request: object) => call(Cluster.method.delete, { ...request, dryRun: true }, { signal });
  const { keptVolumes } = await dryRun(project);
  const requests = [
    { ...project, volumes: withVolumes, manifestVolumes: keptVolumes },
    // Without names, this request would select everything.
    ...(outside.length > 0 ? [others] : []),
  ];
  const replies = await Promise.all(requests.map(dryRun));
  return {
    requests,
    changes: replies.flatMap(({ changes }) => changes),
    volumes: replies.flatMap(({ volumes }) => volumes).filter((row) => row.disposition !== VolumeDisposition.KEPT),
    keptVolumes,
    hasWorkloads: outside.length > 0,
  };
}

/** `gantry stack rm`, and `gantry service rm` for Kubernetes workloads. Needs `delete` on services, configs and secrets. */
export function DeleteApplicationDialog({ namespace, onClose }: Closable & { namespace: string }) {
  const [withVolumes, setWithVolumes] = useState(false);
  const [typed, setTyped] = useState("");
  const [, navigate] = useLocation();
  const mayReachNodes = useCan("create", "nodes/proxy");
  const mayDeleteVolumes = useCan("delete", "volumes", namespace) && mayReachNodes;
  const query = useOnce(`${namespace} ${withVolumes}`, (signal) => plan(namespace, withVolumes, signal));
  const remove = async () => {
    for (const request of query.data?.requests ?? []) await call(Cluster.method.delete, request);
    toast(`Deleting ${namespace}`);
    navigate("/applications");
  };
  return (
    <ConfirmDialog
      title={`Delete ${namespace}?`}
      label="Delete"
      danger
      disabled={query.loading || !query.data?.changes.length || (withVolumes && typed !== namespace)}
      onConfirm={remove}
      onClose={onClose}
    >
      <Loaded query={query} rows={3}>
        {({ changes, volumes, keptVolumes, hasWorkloads }) => (
          <>
            <p>These objects are deleted with their history and logs. Only their manifest can bring them back.</p>
            <ChangeList changes={changes} />
            {hasWorkloads && <p>Of its Kubernetes objects, only these workloads are deleted.</p>}
            {!withVolumes && keptVolumes.length > 0 && <p>Its volumes are kept.</p>}
            {mayDeleteVolumes && keptVolumes.length > 0 && (
              <Checkbox checked={withVolumes} onChange={setWithVolumes}>
                Also delete its volumes
              </Checkbox>
            )}
            {withVolumes && !query.loading && (
              <>
                <Notice tone="bad" title="The data of these volumes is lost">
                  They can be undeleted for 24 hours, unless their disk is nearly full.
                </Notice>
                <Names label="Deleted volumes" names={volumes.map(({ name, node }) => `${name} on ${node}`)} />
                <TextField label={`Type ${namespace} to confirm`} value={typed} onChange={setTyped} />
              </>
            )}
          </>
        )}
      </Loaded>
    </ConfirmDialog>
  );
}
