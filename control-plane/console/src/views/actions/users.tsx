// Adds and deletes users, and changes their roles, groups and tokens.

import { Code } from "@connectrpc/connect";
import { Access, TokenType, type RoleGrant, type UserRoles } from "@proto/access_pb";
import { Kind, Resources, type Resource } from "@proto/resources_pb";
import { useId, useState } from "react";
import { call } from "@/api/client";
import { toApiError } from "@/api/errors";
import { useSource } from "@/api/query";
import { listResources } from "@/api/resources";
import { useUser } from "@/api/session";
import { ActionButton } from "@/components/ActionButton";
import { Button } from "@/components/Button";
import { ConfirmDialog, Dialog } from "@/components/Dialog";
import { DialogButton, type Closable } from "@/components/DialogButton";
import { Checkbox, TextField } from "@/components/Fields";
import { Loaded, Notice } from "@/components/States";
import { Time } from "@/components/Time";
import { toast } from "@/components/Toasts";
import { QuestionDialog } from "./parts";

const BUILT_IN_ROLES = ["view", "edit", "admin", "cluster-admin"];
const DAY_MS = 86_400_000;

/** A role to grant. */
type Grant = Pick<RoleGrant, "role" | "namespace">;

/** `edit in shop`. */
export const describeGrant = ({ role, namespace }: Grant) =>
  namespace ? `${role} in ${namespace}` : `${role} everywhere`;

const splitGroups = (text: string) => text.split(/[\s,]+/).filter(Boolean);

function GrantFields(props: { grant: Grant; required?: boolean; onChange: (grant: Grant) => void }) {
  const { grant, required, onChange } = props;
  const roles = useId();
  return (
    <>
      <TextField
        label={required ? "Role" : "Add a role"}
        placeholder="view, edit, admin, cluster-admin or a custom role"
        list={roles}
        required={required}
        value={grant.role}
        onChange={(role) => onChange({ ...grant, role })}
      />
      <datalist id={roles}>
        {BUILT_IN_ROLES.map((role) => (
          <option key={role} value={role} />
        ))}
      </datalist>
      <TextField
        label="In the namespace"
        placeholder="None: in the whole cluster"
        value={grant.namespace}
        onChange={(namespace) => onChange({ ...grant, namespace })}
      />
      {grant.role && !grant.namespace && <Notice tone="warn">The role applies in the whole cluster.</Notice>}
    </>
  );
}

async function bind(user: string, grant: Grant): Promise<void> {
  const { privilegedNamespaces } = await call(Access.method.bindRole, { ...grant, users: [user] });
  for (const namespace of privilegedNamespaces) {
    toast(`Namespace ${namespace} is privileged`, "warn", "its editors are root on every node");
  }
}

/** Takes the user out of a binding, which is deleted unless it has other subjects. */
async function unbind(user: string, { namespace, binding: name }: RoleGrant): Promise<void> {
  const target = { kind: Kind.ROLE_BINDING, namespace, name };
  const resource = await call(Resources.method.get, target);
  if (resource.spec.case !== "roleBinding") return;
  const binding = resource.spec.value;
  binding.users = binding.users.filter((other) => other !== user);
  if (binding.users.length + binding.groups.length > 0) await call(Resources.method.update, { resource });
  else await call(Resources.method.delete, { ...target, resourceVersion: resource.metadata?.resourceVersion });
}

/** `gantry user add`. Its token is created in the next dialog. */
export function AddUserDialog({ onClose }: Closable) {
  const [name, setName] = useState("");
  const [groups, setGroups] = useState("");
  const [grant, setGrant] = useState<Grant>({ role: "", namespace: "" });
  const [added, setAdded] = useState<string>();
  const add = async () => {
    await call(Access.method.bindRole, { ...grant, users: [name], dryRun: true }).catch((thrown) => {
      // The user probably exists too, which is the better error.
      if (toApiError(thrown).code !== Code.AlreadyExists) throw thrown;
    });
    const spec = { case: "user" as const, value: { groups: splitGroups(groups) } };
    await call(Resources.method.create, { resource: { metadata: { name }, spec } });
    await bind(name, grant).catch(async (thrown) => {
      await call(Resources.method.delete, { kind: Kind.USER, name });
      throw thrown;
    });
    toast(`Added user ${name}`);
    setAdded(name);
  };
  if (added) return <CreateTokenDialog user={added} onClose={onClose} />;
  return (
    <ConfirmDialog title="Add a user" label="Add" keepOpen onConfirm={add} onClose={onClose}>
      <TextField label="Name" required value={name} onChange={setName} />
      <GrantFields required grant={grant} onChange={setGrant} />
      <TextField label="Groups" placeholder="Optional, separated by commas" value={groups} onChange={setGroups} />
    </ConfirmDialog>
  );
}

/** `gantry role bind` and `unbind`, and the user's groups. */
export function RolesDialog({ user: listed, onClose }: Closable & { user: UserRoles }) {
  const { name, grants } = listed;
  const [initialGroups] = useState(listed.groups.join(", "));
  const [groups, setGroups] = useState(initialGroups);
  const [grant, setGrant] = useState<Grant>({ role: "", namespace: "" });
  const [revoked, setRevoked] = useState<RoleGrant[]>([]);
  const isSelf = useUser().user === name;
  const isSame = (a: RoleGrant) => (b: RoleGrant) => a.namespace === b.namespace && a.binding === b.binding;
  const keep = (own: RoleGrant) => setRevoked((all) => all.filter((other) => !isSame(own)(other)));
  // Each step that has succeeded leaves the form, so that it can be submitted again after an error.
  const save = async () => {
    if (grant.role) await bind(name, grant);
    setGrant({ role: "", namespace: "" });
    if (groups !== initialGroups) {
      const resource = await call(Resources.method.get, { kind: Kind.USER, name });
      if (resource.spec.case === "user") resource.spec.value.groups = splitGroups(groups);
      await call(Resources.method.update, { resource });
    }
    for (const own of revoked) await unbind(name, own).then(() => keep(own));
    toast(`Updated the roles of ${name}`);
  };
  return (
    <ConfirmDialog
      title={`Roles of ${name}`}
      label="Save"
      danger={revoked.length > 0}
      onConfirm={save}
      onClose={onClose}
    >
      {grants.map((own) =>
        own.group ? (
          <p key={`${own.namespace}/${own.binding}`} className="muted">
            {describeGrant(own)}, through the group {own.group}
          </p>
        ) : (
          <Checkbox
            key={`${own.namespace}/${own.binding}`}
            checked={!revoked.some(isSame(own))}
            onChange={(isKept) => (isKept ? keep(own) : setRevoked([...revoked, own]))}
          >
            {describeGrant(own)}
          </Checkbox>
        ),
      )}
      {revoked.length > 0 && (
        <Notice tone="warn">
          {isSelf ? "You lose" : `${name} loses`} {revoked.map(describeGrant).join(", ")} at once.
        </Notice>
      )}
      <GrantFields grant={grant} onChange={setGrant} />
      <TextField label="Groups" placeholder="Separated by commas" value={groups} onChange={setGroups} />
    </ConfirmDialog>
  );
}

/** `gantry user token`. The token exists only in this dialog. */
function CreateTokenDialog({ user, onClose }: Closable & { user: string }) {
  const [days, setDays] = useState("");
  const [isJoin, setJoin] = useState(false);
  const [created, setCreated] = useState<{ token: string; expiresAtMs: bigint }>();
  const create = async () => {
    const tokenType = isJoin ? TokenType.JOIN : TokenType.BEARER;
    setCreated(await call(Access.method.createToken, { user, tokenType, ttlMs: BigInt(Number(days) * DAY_MS) }));
  };
  if (!created) {
    return (
      <ConfirmDialog title={`Create a token for ${user}`} label="Create" keepOpen onConfirm={create} onClose={onClose}>
        <TextField
          label="Days until it expires"
          type="number"
          min={1}
          placeholder="1"
          value={days}
          onChange={setDays}
        />
        <Checkbox checked={isJoin} onChange={setJoin}>
          A one-time token for <code>gantry cluster join</code>, instead of one for the console and the API
        </Checkbox>
      </ConfirmDialog>
    );
  }
  return (
    <Dialog title={`The token of ${user}`} onClose={onClose}>
      <div className="stack">
        <p>
          Copy it now: it is not shown again. It expires <Time ms={created.expiresAtMs} />.
        </p>
        <code className="token">{created.token}</code>
        <footer className="dialog-footer">
          <ActionButton run={async () => navigator.clipboard.writeText(created.token)} done="Copied">
            Copy
          </ActionButton>
          <Button onClick={onClose}>Close</Button>
        </footer>
      </div>
    </Dialog>
  );
}

/** `gantry user tokens` and `revoke-token`. */
export function TokensDialog({ user, mayRevoke, onClose }: Closable & { user: string; mayRevoke: boolean }) {
  const query = useSource<Resource[]>("tokens", {}, async ({ signal, emit }) =>
    emit(await listResources(Kind.ACCESS_TOKEN, "", signal)),
  );
  const tokens = (query.data ?? []).flatMap(({ metadata, spec }) =>
    spec.case === "accessToken" && spec.value.user === user ? [{ id: metadata?.name ?? "", ...spec.value }] : [],
  );
  const createDialog = (dialog: Closable) => (
    <CreateTokenDialog user={user} onClose={() => (dialog.onClose(), query.refresh())} />
  );
  return (
    <Dialog title={`Tokens of ${user}`} onClose={onClose}>
      <div className="stack">
        <Loaded query={query} rows={2}>
          {() => tokens.length === 0 && <p>This user has no bearer tokens.</p>}
        </Loaded>
        {tokens.map(({ id, expiresAtMs }) => (
          <div key={id} className="row">
            <code>{id}</code>
            <span className="muted grow">
              expiry <Time ms={expiresAtMs} />
            </span>
            {mayRevoke && (
              <ActionButton
                small
                run={() => call(Resources.method.delete, { kind: Kind.ACCESS_TOKEN, name: id }).then(query.refresh)}
                done={`Revoked token ${id}`}
                confirm={{
                  title: `Revoke token ${id}?`,
                  body: <p>Its sessions and calls end at once.</p>,
                  danger: true,
                }}
              >
                Revoke
              </ActionButton>
            )}
          </div>
        ))}
        <footer className="dialog-footer">
          <Button onClick={onClose}>Close</Button>
          <DialogButton variant="primary" when dialog={createDialog}>
            Create a token
          </DialogButton>
        </footer>
      </div>
    </Dialog>
  );
}

/** `gantry user rm`. */
export function DeleteUserDialog({ user, onClose }: Closable & { user: string }) {
  const own = useUser().user === user ? " This is you: your session ends." : "";
  return (
    <QuestionDialog
      title={`Delete user ${user}?`}
      label="Delete"
      body={`Its roles, certificates and tokens are revoked at once, and cannot be recovered.${own}`}
      run={() => call(Resources.method.delete, { kind: Kind.USER, name: user })}
      done={`Deleted user ${user}`}
      onClose={onClose}
    />
  );
}
