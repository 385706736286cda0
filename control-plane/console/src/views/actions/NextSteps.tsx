// Offers the remedies of a hint as buttons.
//
// Invariant: some remedies give up data, so a button only opens a view, or a dialog that states the effect.

import { ChangeServerRequest_Action, Cluster, ControlRolloutRequest_Action as Rollout } from "@proto/cluster_pb";
import { Availability } from "@proto/node_pb";
import type {
  Remedy,
  Remedy_BackUpVolume,
  Remedy_RemoveNode,
  Remedy_ReplaceVolume,
  RemedyTarget,
} from "@proto/remedy_pb";
import { Summaries } from "@proto/summaries_pb";
import type { ReactNode } from "react";
import { useLocation } from "wouter";
import { useCan, type Permission } from "@/api/access";
import { call } from "@/api/client";
import { useStream } from "@/api/query";
import { LinkButton } from "@/components/Button";
import { DialogButton, type Closable } from "@/components/DialogButton";
import { paths } from "@/paths";
import { QuestionDialog, type Question } from "./parts";
import { LifecycleDialog } from "./services";
import { BackupDialog, PromoteDialog, RestoreDialog } from "./volumes";

type Step = { label: string; permission: Permission } & ({ href: string } | { dialog: (props: Closable) => ReactNode });

const need = (verb: string, resource: string, namespace = ""): Permission => ({ verb, resource, namespace });

const ask = (permission: Permission, question: Question): Step => ({
  label: question.title.replace("?", ""),
  permission,
  dialog: (props) => <QuestionDialog {...props} {...question} />,
});

const link = (label: string, permission: Permission, href: string): Step => ({ label, permission, href });

const logs = ({ namespace, name }: RemedyTarget) =>
  link(`Logs of ${name}`, need("get", "replicas/log", namespace), paths.service(namespace, name, "logs"));

const openService = ({ namespace, name }: RemedyTarget) =>
  link(`Open ${name}`, need("get", "services", namespace), paths.service(namespace, name));

const lifecycle = (verb: "Start" | "Stop", { namespace, name }: RemedyTarget): Step => ({
  label: `${verb} ${name}`,
  permission: need("update", "services", namespace),
  dialog: (props) => <LifecycleDialog {...props} verb={verb} namespace={namespace} services={[name]} />,
});

const rollout = ({ namespace, name: service }: RemedyTarget, label: string, action: Rollout, body: string) =>
  ask(need("update", "services", namespace), {
    title: `${label} the rollout of ${service}?`,
    label,
    body,
    run: () => call(Cluster.method.controlRollout, { namespace, service, action }),
    done: `Updated the rollout of ${service}`,
  });

const backup = ({ volume, isNew }: Remedy_BackUpVolume): Step | undefined =>
  volume && {
    label: `Back up ${volume.name}`,
    permission: need("create", "volumes/snapshots", volume.namespace),
    dialog: (props) => <BackupDialog {...props} namespace={volume.namespace} volume={volume.name} isNew={isNew} />,
  };

const replacement = (
  label: string,
  Dialog: typeof RestoreDialog,
  { volume, force }: Remedy_ReplaceVolume,
): Step | undefined =>
  volume && {
    label: `${label} ${volume.name}`,
    permission: need("update", "volumes"),
    dialog: (props) => <Dialog {...props} namespace={volume.namespace} volume={volume.name} isUnreachable={force} />,
  };

const VOLUMES_NAMED_MAX = 20;

function VolumesOf({ node }: { node: string }) {
  const { volumes = [], volumesTotal = 0 } = useStream(Summaries.method.watchNode, { node }).data ?? {};
  const names = volumes.slice(0, VOLUMES_NAMED_MAX).map(({ name, volume }) => volume?.nameOnNode || name);
  const rest = volumesTotal > names.length ? ` and ${volumesTotal - names.length} more` : "";
  return names.length > 0 && <strong>It holds {names.join(", ") + rest}.</strong>;
}

const removeNode = ({ node, abandonVolumes }: Remedy_RemoveNode) =>
  ask(need("delete", "nodes"), {
    title: `Remove node ${node}?`,
    label: abandonVolumes ? "Remove and give up the data" : "Remove",
    body: (
      <>
        Its replicas start on other nodes, and the machine must join again to return.{" "}
        {abandonVolumes && (
          <>
            The data of its volumes is given up, and their replicas start without it. <VolumesOf node={node} />
          </>
        )}
      </>
    ),
    run: () => call(Cluster.method.removeNode, { node, abandonVolumes }),
    done: `Removed node ${node}`,
  });

const activateNode = (node: string) =>
  ask(need("update", "nodes"), {
    title: `Uncordon ${node}?`,
    label: "Uncordon",
    body: "The node accepts replicas again, and a drain in progress ends.",
    isHarmless: true,
    run: () => call(Cluster.method.updateNode, { node, availability: Availability.ACTIVE }),
    done: `${node} accepts replicas again`,
  });

const removeServer = (server: string) =>
  ask(need("update", "servers"), {
    title: `Remove server ${server}?`,
    label: "Remove",
    body: "It no longer counts towards the quorum, and can only return by joining again without its data.",
    run: () => call(Cluster.method.changeServer, { action: ChangeServerRequest_Action.REMOVE, server }),
    done: `Removed server ${server}`,
  });

function toStep({ kind }: Remedy): Step | undefined {
  switch (kind.case) {
    case "logs":
      return kind.value.service && logs(kind.value.service);
    case "projectLogs":
      return link(`Logs of ${kind.value}`, need("get", "replicas/log", kind.value), paths.application(kind.value));
    case "explain":
      return kind.value.service && openService(kind.value.service);
    case "explainNode":
      return link(`Open ${kind.value}`, need("get", "nodes"), paths.node(kind.value));
    case "events":
      return link("Events", need("list", "events"), paths.events(""));
    case "doctor":
      return link("Doctor", need("get", "servers"), "/");
    case "startService":
      return lifecycle("Start", kind.value);
    case "stopService":
      return lifecycle("Stop", kind.value);
    case "abortRollout":
      return rollout(kind.value, "Abort", Rollout.ABORT, "Every replica returns to the earlier revision.");
    case "resumeRollout":
      return rollout(kind.value, "Resume", Rollout.RESUME, "It continues, and ignores the failures so far.");
    case "promoteRollout":
      return rollout(kind.value, "Promote", Rollout.PROMOTE, "It continues with its next stage.");
    case "backUpVolume":
      return backup(kind.value);
    case "restoreVolume":
      return replacement("Restore", RestoreDialog, kind.value);
    case "promoteVolume":
      return replacement("Promote the standby copy of", PromoteDialog, kind.value);
    case "undeleteVolume":
      return link("Deleted volumes", need("create", "nodes/proxy"), paths.deletedVolumes());
    case "activateNode":
      return activateNode(kind.value);
    case "removeNode":
      return removeNode(kind.value);
    case "removeServer":
      return removeServer(kind.value);
    default:
      // Only a newer server's remedy gets here: a case that is missing above fails the type check.
      return kind.case satisfies undefined;
  }
}

/** The buttons for the remedies of a hint. The user gets only those that the roles allow. */
export function NextSteps({ remedies }: { remedies: Remedy[] }) {
  const steps = remedies.flatMap((remedy) => toStep(remedy) ?? []);
  const distinct = new Map(steps.map((step) => [step.label, step]));
  return (
    <div className="row wrap steps">
      {[...distinct.values()].map((step) => (
        <StepButton key={step.label} step={step} />
      ))}
    </div>
  );
}

function StepButton({ step }: { step: Step }) {
  const { verb, resource, namespace } = step.permission;
  const isAllowed = useCan(verb, resource, namespace);
  const [path] = useLocation();
  if ("dialog" in step) {
    return (
      <DialogButton small when={isAllowed} dialog={step.dialog}>
        {step.label}
      </DialogButton>
    );
  }
  return (
    isAllowed &&
    step.href !== path && (
      <LinkButton small href={step.href}>
        {step.label}
      </LinkButton>
    )
  );
}
