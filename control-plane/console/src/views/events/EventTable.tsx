// A searchable table of events, newest first.

import { Summaries, type EventSummary } from "@proto/summaries_pb";
import { Activity } from "lucide-react";
import type { ReactNode } from "react";
import { useStream } from "@/api/query";
import { Pager, ProblemsFilter, SearchInput, useWindow } from "@/components/Filters";
import { Card } from "@/components/Page";
import { Empty, Loaded } from "@/components/States";
import { Table, type Column } from "@/components/Table";
import { Time } from "@/components/Time";
import { EventKind, EventObject } from "./EventList";

const COLUMNS: Column<EventSummary>[] = [
  {
    header: "Time",
    width: "92px",
    cell: ({ event }) => (
      <span className="muted">
        <Time ms={event?.atMs} />
      </span>
    ),
  },
  { header: "Object", width: "22%", cell: ({ event }) => <EventObject event={event} /> },
  { header: "Event", width: "180px", optional: true, cell: (summary) => <EventKind summary={summary} /> },
  { header: "Message", wrap: true, cell: ({ event }) => event?.message },
  {
    header: "User",
    width: "170px",
    optional: true,
    cell: ({ event }) => <span className="muted">{event?.actor}</span>,
  },
];

/** The events of a service, a namespace or the cluster. `children` are further filters. */
export function EventTable({
  namespace,
  service,
  children,
}: {
  namespace: string;
  service?: string;
  children?: ReactNode;
}) {
  const window = useWindow();
  const query = useStream(Summaries.method.watchEventSummaries, { namespace, service, window }, { keepPrevious: true });
  const isFiltered = window.search || window.onlyProblems || (namespace && !service);
  const empty = (
    <Empty icon={Activity} title={isFiltered ? "No events match" : "No events yet"}>
      The cluster keeps its last 10,000 events.
    </Empty>
  );
  return (
    <>
      <div className="toolbar">
        <SearchInput label="Search events" />
        {children}
        <ProblemsFilter />
      </div>
      <Card flush>
        <Loaded query={query} rows={8}>
          {({ events, total }) => (
            <>
              <Table
                label="Events"
                columns={COLUMNS}
                rows={events}
                rowKey={({ event }) => `${event?.sequence}`}
                empty={empty}
              />
              <Pager window={window} total={total} />
            </>
          )}
        </Loaded>
      </Card>
    </>
  );
}
