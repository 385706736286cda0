// Offers the commands in a hint as buttons.
//
// Invariant: a hint can quote a container's output, so a button only opens a view, or a dialog that states the effect.

import { ChangeServerRequest_Action, Cluster, ControlRolloutRequest_Action as Rollout } from "@proto/cluster_pb";
import { Availability } from "@proto/node_pb";
import { Summaries } from "@proto/summaries_pb";
import type { ReactNode } from "react";
import { useLocation } from "wouter";
import { useCan, type Permission } from "@/api/access";
import { call } from "@/api/client";
import { useStream } from "@/api/query";
import { LinkButton } from "@/components/Button";
import { DialogButton, type Closable } from "@/components/DialogButton";
import { paths } from "@/paths";
import { findCommands, type Command } from "./command";
import { CreateDataDialog, type DataKind } from "./data";
import { QuestionDialog, type Question } from "./parts";
import { RollbackDialog } from "./releases";
import { LifecycleDialog } from "./services";
import { AdoptDialog, BackupDialog, PromoteDialog, RestoreDialog } from "./volumes";

type Step = { label: string; permission: Permission } & ({ href: string } | { dialog: (props: Closable) => ReactNode });

/** The object of a command. Both names are empty if it has none. */
interface Target {
  namespace: string;
  name: string;
  options: Command["options"];
}

interface Rule {
  /** The options that the step covers. A command with any other gets no button. */
  options?: string[];
  step: (target: Target) => Step | "" | false | undefined;
}

const need = (verb: string, resource: string, namespace = ""): Permission => ({ verb, resource, namespace });

const ask = (permission: Permission, question: Question): Step => ({
  label: question.title.replace("?", ""),
  permission,
  dialog: (props) => <QuestionDialog {...props} {...question} />,
});

/** A link to a tab of a service, which may be named by one of its replicas. */
const tab = (label: string, id: string, resource: string): Rule => ({
  options: ["--container", "--tail"],
  step: ({ namespace, name }) => {
    const service = name.replace(/\..*/, "");
    const href = service ? paths.service(namespace, service, id) : paths.application(namespace);
    const permission = need("get", resource, namespace);
    return namespace && { label: `${label} ${service || namespace}`, permission, href };
  },
});

const lifecycle = (verb: "Start" | "Stop" | "Restart"): Rule => ({
  step: ({ namespace, name }) =>
    namespace && {
      label: `${verb} ${name || namespace}`,
      permission: need("update", "services", namespace),
      dialog: (props) => <LifecycleDialog {...props} verb={verb} namespace={namespace} services={name ? [name] : []} />,
    },
});

const rollout = (label: string, action: Rollout, body: string): Rule => ({
  step: ({ namespace, name: service }) =>
    namespace &&
    service &&
    ask(need("update", "services", namespace), {
      title: `${label} the rollout of ${service}?`,
      label,
      body,
      run: () => call(Cluster.method.controlRollout, { namespace, service, action }),
      done: `Updated the rollout of ${service}`,
    }),
});

const replacement = (label: string, Dialog: typeof RestoreDialog): Rule => ({
  options: ["--force"],
  step: ({ namespace, name, options }) =>
    name && {
      label: `${label} ${name}`,
      permission: need("update", "volumes"),
      dialog: (props) => (
        <Dialog {...props} namespace={namespace} volume={name} isUnreachable={options.has("--force")} />
      ),
    },
});

const creation = (kind: DataKind): Rule => ({
  step: ({ namespace, name }) => ({
    label: `Create ${name || `a ${kind}`}`,
    permission: need("create", `${kind}s`, namespace),
    dialog: (props) => <CreateDataDialog {...props} kind={kind} namespace={namespace} name={name} />,
  }),
});

const DELETED_VOLUMES: Step = {
  label: "Deleted volumes",
  permission: need("create", "nodes/proxy"),
  href: paths.deletedVolumes(),
};

const VOLUMES_NAMED_MAX = 20;

function VolumesOf({ node }: { node: string }) {
  const { volumes = [], volumesTotal = 0 } = useStream(Summaries.method.watchNode, { node }).data ?? {};
  const names = volumes.slice(0, VOLUMES_NAMED_MAX).map(({ name, volume }) => volume?.nameOnNode || name);
  const rest = volumesTotal > names.length ? ` and ${volumesTotal - names.length} more` : "";
  return names.length > 0 && <strong>It holds {names.join(", ") + rest}.</strong>;
}

const removeNode: Rule["step"] = ({ name, options }) => {
  const [force, abandonVolumes] = [options.has("--force"), options.has("--abandon-volumes")];
  const effects = [
    "Its replicas start on other nodes, and the machine must join again to return.",
    force && "The machine must be off: otherwise its exclusive replicas run twice.",
    abandonVolumes && "The data of its volumes is given up, and their replicas start without it.",
  ];
  return (
    name &&
    ask(need("delete", "nodes"), {
      title: `Remove node ${name}?`,
      label: abandonVolumes ? "Remove and give up the data" : "Remove",
      body: (
        <>
          {effects.filter(Boolean).join(" ")} {abandonVolumes && <VolumesOf node={name} />}
        </>
      ),
      run: () => call(Cluster.method.removeNode, { node: name, force, abandonVolumes }),
      done: `Removed node ${name}`,
    })
  );
};

const RULES: Record<string, Rule> = {
  logs: tab("Logs of", "logs", "replicas/log"),
  "compose logs": tab("Logs of", "logs", "replicas/log"),
  "service logs": tab("Logs of", "logs", "replicas/log"),
  "service rollback": tab("Revisions of", "history", "services"),
  "compose history": tab("Releases of", "", "services"),
  explain: {
    step: (target) =>
      target.namespace
        ? tab("Open", "", "services").step(target)
        : target.name && {
            label: `Open ${target.name}`,
            permission: need("get", "nodes"),
            href: paths.node(target.name),
          },
  },
  events: {
    step: ({ namespace }) => ({
      label: "Events",
      permission: need("list", "events", namespace),
      href: paths.events(namespace),
    }),
  },
  doctor: { step: () => ({ label: "Doctor", permission: need("get", "servers"), href: "/" }) },
  "compose start": lifecycle("Start"),
  "compose stop": lifecycle("Stop"),
  "compose restart": lifecycle("Restart"),
  "service restart": lifecycle("Restart"),
  "compose rollback": {
    step: ({ namespace, name }) =>
      namespace && {
        label: `Roll back ${namespace}`,
        permission: need("update", "services", namespace),
        dialog: (props) => <RollbackDialog {...props} namespace={namespace} release={Number(name) || 0} />,
      },
  },
  "service abort": rollout("Abort", Rollout.ABORT, "Every replica returns to the earlier revision."),
  "service resume": rollout("Resume", Rollout.RESUME, "It continues, and ignores the failures so far."),
  "service promote": rollout("Promote", Rollout.PROMOTE, "It continues with its next stage."),
  "secret create": creation("secret"),
  "config create": creation("config"),
  "volume backup": {
    options: ["--new-volume"],
    step: ({ namespace, name, options }) =>
      name && {
        label: `Back up ${name}`,
        permission: need("create", "volumes/snapshots", namespace),
        dialog: (props) => (
          <BackupDialog {...props} namespace={namespace} volume={name} isNew={options.has("--new-volume")} />
        ),
      },
  },
  "volume restore": replacement("Restore", RestoreDialog),
  "volume promote": replacement("Promote the standby copy of", PromoteDialog),
  "volume adopt": {
    options: ["--copy"],
    step: ({ namespace, name, options }) => {
      const copy = options.get("--copy");
      return (
        copy && {
          label: `Replace ${name}`,
          permission: need("update", "volumes"),
          dialog: (props) => <AdoptDialog {...props} namespace={namespace} volume={name} copy={copy} />,
        }
      );
    },
  },
  "volume undelete": { step: () => DELETED_VOLUMES },
  "volume ls": { options: ["--deleted"], step: ({ options }) => options.has("--deleted") && DELETED_VOLUMES },
  "node activate": {
    step: ({ name }) =>
      name &&
      ask(need("update", "nodes"), {
        title: `Uncordon ${name}?`,
        label: "Uncordon",
        body: "The node accepts replicas again, and a drain in progress ends.",
        isHarmless: true,
        run: () => call(Cluster.method.updateNode, { node: name, availability: Availability.ACTIVE }),
        done: `${name} accepts replicas again`,
      }),
  },
  "node rm": { options: ["--force", "--abandon-volumes"], step: removeNode },
  "cluster remove": {
    step: ({ name }) =>
      name &&
      ask(need("update", "servers"), {
        title: `Remove server ${name}?`,
        label: "Remove",
        body: "It no longer counts towards the quorum, and can only return by joining again without its data.",
        run: () => call(Cluster.method.changeServer, { action: ChangeServerRequest_Action.REMOVE, server: name }),
        done: `Removed server ${name}`,
      }),
  },
};

/** A word such as `NODE`, for which the user must substitute a value. */
const isPlaceholder = (word: string) => /^[A-Z_/]+$/.test(word);

function toStep({ words, namespace: selected, options }: Command, context: string): Step | undefined {
  const length = [2, 1].find((count) => words.length >= count && Object.hasOwn(RULES, words.slice(0, count).join(" ")));
  const rule = length && RULES[words.slice(0, length).join(" ")];
  const [reference = "", ...further] = words.slice(length).filter((word) => word !== "-" && !isPlaceholder(word));
  const isCovered = ([option, value]: [string, string]) =>
    rule && rule.options?.includes(option) && !isPlaceholder(value);
  if (!rule || further.length > 0 || ![...options].every(isCovered)) return undefined;
  const [name = "", namespace = selected ?? context] = reference.split("/", 2).reverse();
  return rule.step({ namespace, name, options }) || undefined;
}

/** The buttons for a hint about an object in `namespace`. The user gets only those that the roles allow. */
export function NextSteps({ hint, namespace = "" }: { hint: string; namespace?: string }) {
  const steps = findCommands(hint).flatMap((command) => toStep(command, namespace) ?? []);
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
