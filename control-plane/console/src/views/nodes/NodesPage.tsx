// The view Nodes.

import { Page } from "@/components/Page";

export default function NodesPage() {
  return <Page title="Nodes" />;
}
