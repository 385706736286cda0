// The link from a service to the Kubernetes object that it is made from.

import type { ServiceSummary } from "@proto/summaries_pb";
import { Braces } from "lucide-react";
import { LinkButton } from "@/components/Button";
import { paths } from "@/paths";

/** The kinds of workloads that are not in `apps/v1`. */
const VERSIONS: Record<string, string> = {
  cronjob: "batch/v1",
  job: "batch/v1",
  pod: "v1",
  replicationcontroller: "v1",
};

/** Absent for a service without such an object. */
export function YamlLink({ service: { namespace, kubernetesObject } }: { service: ServiceSummary }) {
  const [kind, name] = kubernetesObject.split("/");
  if (!kind || !name) return null;
  return (
    <LinkButton icon={Braces} href={paths.object(`${VERSIONS[kind] ?? "apps/v1"}/${kind}s`, namespace, name)}>
      YAML
    </LinkButton>
  );
}
