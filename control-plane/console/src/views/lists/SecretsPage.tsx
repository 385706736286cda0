// The view Secrets.

import { Page } from "@/components/Page";

export default function SecretsPage() {
  return <Page title="Secrets" />;
}
