// The view Service.

import { Page } from "@/components/Page";

export default function ServicePage() {
  return <Page title="Service" />;
}
