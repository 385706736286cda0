// The servers, nodes, services and routes that need attention, each with its cause.

import { Kind } from "@proto/resources_pb";
import type { Overview, Problem } from "@proto/summaries_pb";
import { useState } from "react";
import { Link } from "wouter";
import { hasQuorum, staleness, useIsStale } from "@/api/connection";
import { useStore } from "@/api/store";
import { StatusBadge, toneOf } from "@/components/Badge";
import { Button, LinkButton } from "@/components/Button";
import { Card } from "@/components/Page";
import { Prose } from "@/components/Prose";
import { Notice, TONE_ICONS } from "@/components/States";
import { Time } from "@/components/Time";
import { formatCount, plural } from "@/format";
import { paths } from "@/paths";
import { NextSteps } from "../actions/NextSteps";

const PROBLEMS_SHOWN = 5;

/** The problems, or a statement that there are none. */
export function Problems({ overview }: { overview: Overview }) {
  const [isExpanded, setExpanded] = useState(false);
  const { problems, problemsTotal } = overview;
  if (problemsTotal === 0) return <NoProblems overview={overview} />;
  const shown = isExpanded ? problems : problems.slice(0, PROBLEMS_SHOWN);
  const more = problemsTotal > shown.length && (
    <>
      {shown.length < problems.length && (
        <Button small variant="ghost" onClick={() => setExpanded(true)}>
          Show more
        </Button>
      )}
      <LinkButton small href="/nodes?show=problems">
        Nodes
      </LinkButton>
      <LinkButton small href="/applications?show=problems">
        Applications
      </LinkButton>
      <LinkButton small href="/routes?show=problems">
        Routes
      </LinkButton>
    </>
  );
  const count = more ? `${shown.length} of ${formatCount(problemsTotal)}` : plural(problemsTotal, "problem");
  return (
    <Card title="Needs attention" description={count} actions={more} flush>
      <ul className="list">
        {shown.map((problem) => (
          <Item
            key={`${problem.kind} ${problem.namespace}/${problem.name} ${problem.status?.reason}`}
            problem={problem}
          />
        ))}
      </ul>
    </Card>
  );
}

function Item({ problem: { kind, namespace, name, status, sinceMs, hint, remedies } }: { problem: Problem }) {
  const isInterrupted = Boolean(useStore(staleness)) && hasQuorum.get();
  const tone = toneOf(status);
  const Icon = TONE_ICONS[tone];
  return (
    <li className={`tone-${tone}`}>
      <Icon aria-hidden />
      <div className="grow problem">
        <div className="row wrap">
          <Subject kind={kind} namespace={namespace} name={name} />
          <StatusBadge status={status} isCurrent={kind === Kind.UNSPECIFIED && !isInterrupted} />
          {sinceMs > 0 && (
            <span className="muted push">
              <Time ms={sinceMs} />
            </span>
          )}
        </div>
        {status?.reason && <p>{status.reason}</p>}
        {hint && (
          <p className="muted">
            <Prose text={hint} />
          </p>
        )}
        <NextSteps remedies={remedies} />
      </div>
    </li>
  );
}

function Subject({ kind, namespace, name }: Pick<Problem, "kind" | "namespace" | "name">) {
  if (kind === Kind.UNSPECIFIED) return <strong>{name}</strong>;
  const [label, href] =
    kind === Kind.NODE
      ? [`Node ${name}`, paths.node(name)]
      : kind === Kind.ROUTE
        ? [`Route ${namespace}/${name}`, paths.routes(namespace, name)]
        : [`${namespace}/${name}`, paths.service(namespace, name)];
  return (
    <Link href={href}>
      <strong>{label}</strong>
    </Link>
  );
}

function NoProblems({ overview: { nodes, services } }: { overview: Overview }) {
  if (useIsStale()) {
    return (
      <Notice tone="warn" title="The state of the cluster is unknown">
        Nothing needed attention when this page was last updated.
      </Notice>
    );
  }
  if (!nodes?.total) {
    return (
      <Notice title="The cluster has no nodes">
        Start <code>gantry agent</code> on a machine to add one.
      </Notice>
    );
  }
  if (!services?.total) {
    return (
      <Notice title="Nothing is deployed yet">
        Apply a Compose file or Kubernetes objects, here or with <code>gantry apply</code>.
      </Notice>
    );
  }
  return <Notice tone="ok" title="Nothing needs attention" />;
}
