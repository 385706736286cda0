// The view Node.

import { Page } from "@/components/Page";

export default function NodePage() {
  return <Page title="Node" />;
}
