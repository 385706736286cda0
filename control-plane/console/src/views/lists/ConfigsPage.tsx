// The view Configs.

import { Page } from "@/components/Page";

export default function ConfigsPage() {
  return <Page title="Configs" />;
}
