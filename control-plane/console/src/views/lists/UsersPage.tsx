// The users, with the roles that are bound to them or to their groups.

import { Access, type RoleGrant, type UserRoles } from "@proto/access_pb";
import { Plus, Users } from "lucide-react";
import { useCan } from "@/api/access";
import { useQuery } from "@/api/query";
import { Badge } from "@/components/Badge";
import { DialogButton, type Closable } from "@/components/DialogButton";
import { Time } from "@/components/Time";
import { useParam } from "@/paths";
import { AddUserDialog, DeleteUserDialog, describeGrant, RolesDialog, TokensDialog } from "../actions/users";
import { actionsColumn, ListPage, Name, NONE, PAGE_SIZE, Several, TokenPager, type List } from "./parts";

const REFRESH_MS = 10_000;

function Grant({ role, namespace, binding, group }: RoleGrant) {
  return (
    <Badge
      key={`${namespace}/${binding}`}
      tone={namespace ? "neutral" : "info"}
      title={`Binding ${binding}${group && `, through the group ${group}`}`}
    >
      {describeGrant({ role, namespace })}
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
  isWide: true,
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
  const mayBind = useCan("create", "clusterrolebindings");
  const mayAdd = useCan("create", "users");
  const mayDelete = useCan("delete", "users");
  const mayListTokens = useCan("list", "accesstokens");
  const mayIssue = useCan("create", "users/token");
  const mayRevoke = useCan("delete", "accesstokens") === true;
  const refreshing = ({ onClose }: Closable) => ({ onClose: () => (onClose(), query.refresh()) });
  const buttons = actionsColumn<UserRoles>("210px", (user) => (
    <>
      <DialogButton
        small
        variant="ghost"
        when={mayBind}
        dialog={(props) => <RolesDialog {...refreshing(props)} user={user} />}
      >
        Roles
      </DialogButton>
      <DialogButton
        small
        variant="ghost"
        when={mayListTokens && mayIssue}
        dialog={(props) => <TokensDialog {...props} user={user.name} mayRevoke={mayRevoke} />}
      >
        Tokens
      </DialogButton>
      <DialogButton
        small
        variant="ghost"
        when={mayDelete}
        dialog={(props) => <DeleteUserDialog {...refreshing(props)} user={user.name} />}
      >
        Delete
      </DialogButton>
    </>
  ));
  const add = (
    <DialogButton
      variant="primary"
      icon={Plus}
      when={mayAdd}
      dialog={(props) => <AddUserDialog {...refreshing(props)} />}
    >
      Add a user
    </DialogButton>
  );
  return (
    <ListPage
      list={{ ...LIST, columns: [...LIST.columns, buttons] }}
      actions={add}
      query={query}
      rows={({ users }) => users}
      pager={({ nextPageToken }) => <TokenPager next={nextPageToken} />}
    />
  );
}
