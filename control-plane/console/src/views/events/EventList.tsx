// Events as a compact list, and the parts of one event.

import type { EventSummary } from "@proto/summaries_pb";
import { Activity } from "lucide-react";
import { Link } from "wouter";
import { Badge, toneOf } from "@/components/Badge";
import { Empty } from "@/components/States";
import { Time } from "@/components/Time";
import { formatConstant } from "@/format";
import { paths } from "@/paths";
import "./events.css";

/** A list for a flush `Card`. */
export function EventList({ events }: { events: EventSummary[] }) {
  if (events.length === 0) return <Empty icon={Activity} title="No events yet" />;
  return (
    <ol className="list event-list">
      {events.map((summary) => {
        const { event } = summary;
        return (
          <li key={event?.sequence} className={`tone-${toneOf(summary)}`}>
            <span className="dot" />
            <div className="grow">
              <EventObject event={event} /> {formatConstant(event?.kind ?? "").toLowerCase()}
              {event?.actor && <span className="muted"> by {event.actor}</span>}
              <div className="muted truncate" title={event?.message}>
                {event?.message}
              </div>
            </div>
            <span className="muted">
              <Time ms={event?.atMs} />
            </span>
          </li>
        );
      })}
    </ol>
  );
}

/** What happened, as a badge. */
export function EventKind({ summary }: { summary: EventSummary }) {
  return (
    <Badge dot tone={toneOf(summary)}>
      {formatConstant(summary.event?.kind ?? "")}
    </Badge>
  );
}

/** The object of an event, such as `replica shop/web.2`, as a link if it has a view. */
export function EventObject({ event }: Pick<EventSummary, "event">) {
  const object = event?.object ?? "";
  const { kind = "", namespace = "", name = "" } = event?.reference ?? {};
  const isOfService = kind === "service" || kind === "replica";
  const href = kind === "node" ? paths.node(name) : isOfService && paths.service(namespace, name);
  return href ? (
    <Link href={href} title={object}>
      {object.slice(kind.length + 1)}
    </Link>
  ) : (
    <span title={object}>{object}</span>
  );
}
