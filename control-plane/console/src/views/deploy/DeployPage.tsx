// The view Deploy.

import { Page } from "@/components/Page";

export default function DeployPage() {
  return <Page title="Deploy" />;
}
