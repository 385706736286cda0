// The users, with the roles that are bound to them or to their groups.

import { Access, type RoleGrant, type UserRoles } from "@proto/access_pb";
import { Users } from "lucide-react";
import { useQuery } from "@/api/query";
import { Badge } from "@/components/Badge";
import { Time } from "@/components/Time";
import { useParam } from "@/paths";
import { ListPage, Name, NONE, PAGE_SIZE, Several, TokenPager, type List } from "./parts";

const REFRESH_MS = 10_000;

function Grant({ role, namespace, binding, group }: RoleGrant) {
  return (
    <Badge
      key={`${namespace}/${binding}`}
      tone={namespace ? "neutral" : "info"}
      title={`Binding ${binding}${group && `, through the group ${group}`}`}
    >
      {namespace ? `${role} in ${namespace}` : `${role} everywhere`}
    </Badge>
  );
}

const LIST: List<UserRoles> = {
  title: "Users",
  description: "Who may log in, and with which roles. Admin certificates have full access without a user.",
  noun: "users",
  icon: Users,
  advice: (
    <>
      Create one with <code>gantry user add</code>.
    </>
  ),
  rowKey: ({ name }) => name,
  columns: [
    { header: "User", width: "24%", cell: ({ name }) => <Name>{name}</Name> },
    { header: "Roles", cell: ({ grants, grantsTotal }) => <Several items={grants.map(Grant)} total={grantsTotal} /> },
    { header: "Groups", width: "22%", wrap: true, optional: true, cell: ({ groups }) => groups.join(", ") || NONE },
    {
      header: "Created",
      width: "120px",
      end: true,
      optional: true,
      cell: ({ createdAtMs }) => <Time ms={createdAtMs} />,
    },
  ],
};

export default function UsersPage() {
  const [search] = useParam("q");
  const [pageToken] = useParam("page");
  const query = useQuery(
    Access.method.listUsers,
    { search, pageToken, pageSize: PAGE_SIZE },
    { keepPrevious: true, refreshMs: REFRESH_MS },
  );
  return (
    <ListPage
      list={LIST}
      query={query}
      rows={({ users }) => users}
      pager={({ nextPageToken }) => <TokenPager next={nextPageToken} />}
    />
  );
}
