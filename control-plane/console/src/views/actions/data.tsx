// Creates, changes and deletes configs and secrets.
//
// Invariant: the values of a secret are only sent, never requested.

import { Kind, Resources } from "@proto/resources_pb";
import type { DataSummary } from "@proto/summaries_pb";
import { Code, ConnectError } from "@connectrpc/connect";
import { Plus, X } from "lucide-react";
import { useState } from "react";
import { useCan } from "@/api/access";
import { call } from "@/api/client";
import { useOnce } from "@/api/query";
import { Button } from "@/components/Button";
import { ConfirmDialog } from "@/components/Dialog";
import type { Closable } from "@/components/DialogButton";
import { TextField } from "@/components/Fields";
import { Loaded, Notice } from "@/components/States";
import { toast } from "@/components/Toasts";
import { formatBytes, plural } from "@/format";
import { Names, QuestionDialog } from "./parts";

export type DataKind = "config" | "secret";

const KINDS = { config: Kind.CONFIG, secret: Kind.SECRET };

/** The key that a Compose file mounts. */
const DEFAULT_KEY = "content";

/** As in `gantry secret create` without a namespace. */
const SHARED = { namespace: "default", annotations: { "gantry.shared": "true" } };

/** The server's limit. A larger file is not even read. */
const VALUE_BYTES_MAX = 1 << 20;

/** One key in a form. Without `text` and `file`, a stored key keeps its value. */
interface Entry {
  id: number;
  key: string;
  isStored?: boolean;
  text?: string;
  file?: File;
}

/** Returns the new values. */
async function readEntries(entries: Entry[]): Promise<Record<string, Uint8Array>> {
  const invalid = (message: string) => new ConnectError(message, Code.InvalidArgument);
  const values: [string, Uint8Array][] = [];
  for (const { id, key, isStored, text, file } of entries) {
    if (entries.some((other) => other.key === key && other.id !== id)) throw invalid(`the key ${key} is given twice`);
    if (file && file.size > VALUE_BYTES_MAX) throw invalid(`${file.name} exceeds ${formatBytes(VALUE_BYTES_MAX)}`);
    if (file) values.push([key, new Uint8Array(await file.arrayBuffer())]);
    else if (text !== undefined || !isStored) values.push([key, new TextEncoder().encode(text)]);
  }
  return Object.fromEntries(values);
}

/** Returns a value as text, unless editing it in a browser would change other bytes. */
function asText(value: Uint8Array | undefined): string | undefined {
  const text = value && new TextDecoder("utf-8", { ignoreBOM: true }).decode(value);
  return text === undefined || /[\uFFFD\r\0]/.test(text) ? undefined : text;
}

function Entries(props: { entries: Entry[]; stored?: Record<string, Uint8Array>; onChange: (all: Entry[]) => void }) {
  const { entries, stored, onChange } = props;
  const edit = (id: number, change: Partial<Entry>) =>
    onChange(entries.map((entry) => (entry.id === id ? { ...entry, ...change } : entry)));
  const add = () => onChange([...entries, { id: Math.max(0, ...entries.map(({ id }) => id)) + 1, key: "" }]);
  return (
    <>
      {entries.map(({ id, key, isStored, text, file }) => {
        const shown = isStored ? asText(stored?.[key]) : undefined;
        return (
          <div key={id} className="entry stack" role="group" aria-label={`Key ${key}`}>
            <div className="row">
              <input
                className="grow mono"
                aria-label="Key"
                placeholder="Key"
                required
                readOnly={isStored}
                tabIndex={isStored ? -1 : undefined}
                value={key}
                onChange={(event) => edit(id, { key: event.target.value })}
              />
              {entries.length > 1 && (
                <Button
                  variant="ghost"
                  icon={X}
                  aria-label="Remove this key"
                  onClick={() => onChange(entries.filter((entry) => entry.id !== id))}
                />
              )}
            </div>
            <textarea
              aria-label="Value"
              placeholder={isStored && shown === undefined ? "Unchanged" : "Value"}
              rows={shown === undefined ? 3 : 10}
              // A spell checker may send the text elsewhere.
              spellCheck={false}
              autoComplete="off"
              disabled={file !== undefined}
              value={text ?? shown ?? ""}
              onChange={({ target: { value } }) => edit(id, { text: value === (shown ?? "") ? undefined : value })}
            />
            <input type="file" aria-label="File" onChange={(event) => edit(id, { file: event.target.files?.[0] })} />
          </div>
        );
      })}
      <div>
        <Button small variant="ghost" icon={Plus} onClick={add}>
          Add a key
        </Button>
      </div>
    </>
  );
}

/** `gantry config create` or `gantry secret create`. */
export function CreateDataDialog(props: Closable & { kind: DataKind; namespace: string }) {
  const { kind, onClose } = props;
  const [namespace, setNamespace] = useState(props.namespace);
  const [name, setName] = useState("");
  const [dataType, setDataType] = useState("");
  const [entries, setEntries] = useState<Entry[]>([{ id: 0, key: DEFAULT_KEY }]);
  const mayShare = useCan("create", `${kind}s`, SHARED.namespace);
  const create = async () => {
    const data = await readEntries(entries);
    const metadata = namespace ? { namespace, name } : { ...SHARED, name };
    const spec = kind === "secret" ? { case: kind, value: { data, dataType } } : { case: kind, value: { data } };
    await call(Resources.method.create, { resource: { metadata, spec } });
    toast(`Created ${kind} ${metadata.namespace}/${name}`);
  };
  return (
    <ConfirmDialog title={`Create a ${kind}`} label="Create" onConfirm={create} onClose={onClose}>
      <TextField label="Name" required value={name} onChange={setName} />
      <TextField
        label="Namespace"
        placeholder={mayShare ? "None: any project can use it as external" : ""}
        required={!mayShare}
        value={namespace}
        onChange={setNamespace}
      />
      {kind === "secret" && (
        <TextField
          label="Type"
          placeholder="Optional, such as kubernetes.io/tls"
          value={dataType}
          onChange={setDataType}
        />
      )}
      <Entries entries={entries} onChange={setEntries} />
    </ConfirmDialog>
  );
}

type RowProps = Closable & { kind: DataKind; row: DataSummary };

/** `gantry config update` or `gantry secret update`. */
export function UpdateDataDialog({ kind, row, onClose }: RowProps) {
  const { namespace, name, services, servicesTotal } = row;
  const target = { kind: KINDS[kind], namespace, name };
  // A key that another user adds meanwhile is not one that this user has removed.
  const [keys] = useState(row.keys);
  const [entries, setEntries] = useState<Entry[]>(keys.map((key, id) => ({ id, key, isStored: true })));
  const mayRead = useCan("get", "configs", namespace, name) && kind === "config";
  const query = useOnce(mayRead ? name : null, (signal) => call(Resources.method.get, target, { signal }));
  const resourceVersion = query.data?.metadata?.resourceVersion;
  const removeKeys = keys.filter((key) => !entries.some((entry) => entry.key === key));
  const isChanged = entries.some(({ isStored, text, file }) => !isStored || text !== undefined || file);
  const update = async () => {
    await call(Resources.method.updateData, {
      ...target,
      resourceVersion,
      removeKeys,
      data: await readEntries(entries),
    });
    toast(`Updated ${kind} ${namespace}/${name}`);
  };
  const form = (stored?: Record<string, Uint8Array>) => <Entries {...{ entries, stored }} onChange={setEntries} />;
  return (
    <ConfirmDialog
      wide={kind === "config"}
      title={`${kind === "secret" ? "Rotate" : "Edit"} ${namespace}/${name}`}
      label={kind === "secret" ? "Rotate" : "Save"}
      danger
      disabled={!isChanged && removeKeys.length === 0}
      onConfirm={update}
      onClose={onClose}
    >
      {mayRead ? (
        <Loaded query={query}>{({ spec }) => form(spec.case === "config" ? spec.value.data : {})}</Loaded>
      ) : (
        form()
      )}
      <Notice tone="warn">
        The earlier values are replaced{removeKeys.length > 0 && `, and these keys removed: ${removeKeys.join(", ")}`}.
        {servicesTotal > 0 && ` It is used by ${plural(servicesTotal, "service")}; those that mount it are rolled out.`}
      </Notice>
      <p className="muted">
        If a manifest defines the value, its next apply sets that again.
        {kind === "secret" && " Keep a copy of a backup password: existing snapshots cannot be read without it."}
      </p>
      {servicesTotal > 0 && <Names label="Services that use it" names={services} />}
    </ConfirmDialog>
  );
}

/** `gantry config rm` or `gantry secret rm`. */
export function DeleteDataDialog({ kind, row: { namespace, name }, onClose }: RowProps) {
  return (
    <QuestionDialog
      title={`Delete ${namespace}/${name}?`}
      label="Delete"
      body={`The values of this ${kind} cannot be recovered. It is deleted only if no service uses it.`}
      run={() => call(Resources.method.delete, { kind: KINDS[kind], namespace, name })}
      done={`Deleted ${kind} ${namespace}/${name}`}
      onClose={onClose}
    />
  );
}
