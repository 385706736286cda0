// The view Applications.

import { Page } from "@/components/Page";

export default function ApplicationsPage() {
  return <Page title="Applications" />;
}
