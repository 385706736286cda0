// The view Images.

import { Page } from "@/components/Page";

export default function ImagesPage() {
  return <Page title="Images" />;
}
