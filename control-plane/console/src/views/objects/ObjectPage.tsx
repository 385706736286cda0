// One Kubernetes object as YAML. The text follows the cluster until the user edits it.

import { Manifests } from "@proto/manifests_pb";
import { Eye, KeyRound, Pencil } from "lucide-react";
import { lazy, Suspense, useEffect, useRef, useState } from "react";
import { useAllowed } from "@/api/access";
import { call } from "@/api/client";
import { useIsStale } from "@/api/connection";
import { toApiError } from "@/api/errors";
import { useQuery, type Query } from "@/api/query";
import { Badge } from "@/components/Badge";
import { Button } from "@/components/Button";
import { Card, Page } from "@/components/Page";
import { Empty, Loaded, Loading } from "@/components/States";
import { toast } from "@/components/Toasts";
import { paths, useParam } from "@/paths";
import { Editor, type EditorHandle } from "../deploy/Editor";
import type { Outcome } from "./Review";
import { permissionOn, useObjectType } from "./types";
import "../deploy/deploy.css";

interface Address {
  apiVersion: string;
  resource: string;
  namespace: string;
  name: string;
}

const Review = lazy(() => import("./Review"));

const REFRESH_MS = 5_000;

export default function ObjectPage() {
  const { id, apiVersion, resource, type } = useObjectType();
  const [namespace] = useParam("namespace");
  const [name] = useParam("name");
  const address = { apiVersion, resource, namespace, name };
  return (
    <Page
      title={name}
      crumbs={[{ label: "Kubernetes objects", href: paths.objects(id, namespace) }]}
      description={[type?.kind ?? resource, apiVersion, namespace && `namespace ${namespace}`]
        .filter(Boolean)
        .join(" · ")}
    >
      <Content key={JSON.stringify(address)} address={address} isWritable={type?.verbs.includes("update") ?? false} />
    </Page>
  );
}

function Content({ address, isWritable }: { address: Address; isWritable: boolean }) {
  // Each read of a secret is audited, so it happens once, and on request.
  const isSecret = address.apiVersion === "v1" && address.resource === "secrets";
  const [isWanted, setWanted] = useState(!isSecret);
  const query = useQuery(Manifests.method.getObject, isWanted ? address : null, {
    refreshMs: isSecret ? 0 : REFRESH_MS,
  });
  const [isEditing, setEditing] = useState(false);
  const mayUpdate = useAllowed({
    ...permissionOn(address, "update"),
    namespace: address.namespace,
    name: address.name,
  });
  // An edit outlives a failed read, and even the object.
  if (query.data || isEditing) {
    return (
      <Workspace
        {...{ address, query, isEditing, setEditing }}
        isLive={!isSecret}
        canEdit={isWritable && Boolean(mayUpdate)}
      />
    );
  }
  const show = (
    <Button icon={Eye} onClick={() => setWanted(true)}>
      Show the secret
    </Button>
  );
  return (
    <Card flush>
      {isWanted ? (
        <Loaded query={query} rows={8}>
          {() => null}
        </Loaded>
      ) : (
        <Empty icon={KeyRound} title="This object has secret values" action={show}>
          Reading it is recorded in the audit log.
        </Empty>
      )}
    </Card>
  );
}

interface WorkspaceProps {
  address: Address;
  query: Query<{ text: string }>;
  /** Whether the query is repeated. */
  isLive: boolean;
  canEdit: boolean;
  isEditing: boolean;
  setEditing: (isEditing: boolean) => void;
}

const NONE: never[] = [];

function Workspace({ address, query, isLive, canEdit, isEditing, setEditing }: WorkspaceProps) {
  const stored = query.data?.text ?? "";
  const editor = useRef<EditorHandle>(null);
  const [original, setOriginal] = useState(stored);
  const [text, setText] = useState(stored);
  const [last, setLast] = useState<Outcome>();
  const [busy, setBusy] = useState(false);
  const outcome = isEditing && last?.text === text ? last : undefined;
  // A save lasts until the object has been read again, so that the earlier text never returns.
  const [superseded, setSuperseded] = useState<object>();
  const isSaving = superseded !== undefined && superseded === query.data;
  const isDirty = isEditing && text !== original;
  useEffect(() => {
    const warn = (event: Event) => event.preventDefault();
    if (isDirty) addEventListener("beforeunload", warn);
    return () => removeEventListener("beforeunload", warn);
  }, [isDirty]);
  const latest = useRef(query.data);
  latest.current = query.data;
  useEffect(() => {
    if (isEditing || isSaving) return;
    setOriginal(stored);
    setLast(undefined);
    editor.current?.update(stored);
  }, [stored, isEditing, isSaving]);
  const finish = () => {
    setEditing(false);
    query.refresh();
  };
  const send = async (dryRun: boolean) => {
    setBusy(true);
    try {
      const reply = await call(Manifests.method.editObject, { object: address, original, text, dryRun });
      if (dryRun || !reply.ok) return setLast({ text, reply });
      toast(`Saved ${address.name}`);
      setSuperseded(latest.current);
      finish();
    } catch (thrown) {
      setLast({ text, error: toApiError(thrown) });
    } finally {
      setBusy(false);
    }
  };
  return (
    <div className={isEditing ? "fill deploy" : "fill deploy single"}>
      <section className="card tool" aria-label="YAML">
        <header className="tool-bar">
          <Source
            state={isEditing ? "Editing" : isSaving ? "Saved" : isLive ? undefined : "As last read"}
            canEdit={canEdit}
          />
          <div className="row push">
            {!isEditing && !isLive && <Button onClick={query.refresh}>Read again</Button>}
            {!isEditing && !isSaving && canEdit && (
              <Button icon={Pencil} onClick={() => setEditing(true)}>
                Edit
              </Button>
            )}
            {isEditing && <Button onClick={finish}>Discard</Button>}
          </div>
        </header>
        <div className="editor-frame">
          <Editor
            ref={editor}
            initialText={stored}
            onChange={setText}
            readOnly={!isEditing}
            diagnostics={outcome?.reply?.diagnostics ?? NONE}
          />
        </div>
      </section>
      {isEditing && (
        <Suspense fallback={<Loading />}>
          <Review
            outcome={outcome}
            busy={busy}
            isDirty={isDirty}
            onSend={(dryRun) => void send(dryRun)}
            onReveal={(range) => editor.current?.reveal(range)}
          />
        </Suspense>
      )}
    </div>
  );
}

/** States how current the text is. Without a `state`, it follows the cluster. */
function Source({ state: given, canEdit }: { state?: string; canEdit: boolean }) {
  const isStale = useIsStale();
  const state = given ?? (isStale ? "Last known" : "Live");
  return (
    <>
      <Badge dot tone={state === "Live" ? "ok" : "neutral"}>
        {state}
      </Badge>
      {!canEdit && <span className="muted">Read-only</span>}
    </>
  );
}
