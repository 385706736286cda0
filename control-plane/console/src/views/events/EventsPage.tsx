// The event history of the cluster.

import { NamespaceSelect } from "@/components/Filters";
import { Page } from "@/components/Page";
import { useParam } from "@/paths";
import { EventTable } from "./EventTable";

export default function EventsPage() {
  const [namespace] = useParam("namespace");
  return (
    <Page title="Events">
      <EventTable namespace={namespace}>
        <NamespaceSelect />
      </EventTable>
    </Page>
  );
}
