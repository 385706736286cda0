// The view Replica.

import { Page } from "@/components/Page";

export default function ReplicaPage() {
  return <Page title="Replica" />;
}
