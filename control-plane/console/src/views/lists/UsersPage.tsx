// The view Users.

import { Page } from "@/components/Page";

export default function UsersPage() {
  return <Page title="Users" />;
}
