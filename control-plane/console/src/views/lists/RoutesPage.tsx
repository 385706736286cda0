// The view Routes.

import { Page } from "@/components/Page";

export default function RoutesPage() {
  return <Page title="Routes" />;
}
