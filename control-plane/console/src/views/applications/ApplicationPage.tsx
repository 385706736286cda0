// The view Application.

import { Page } from "@/components/Page";

export default function ApplicationPage() {
  return <Page title="Application" />;
}
