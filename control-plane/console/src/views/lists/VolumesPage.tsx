// The view Volumes.

import { Page } from "@/components/Page";

export default function VolumesPage() {
  return <Page title="Volumes" />;
}
