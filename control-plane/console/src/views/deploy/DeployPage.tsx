// Edits, checks, plans and applies a Compose file or Kubernetes objects. The server does all the parsing.

import { ManifestFormat } from "@proto/manifests_pb";
import { FileCode, FileUp, Lock, SlidersHorizontal } from "lucide-react";
import { lazy, Suspense, useMemo, useRef, useState } from "react";
import { useScopes } from "@/api/access";
import { useStore } from "@/api/store";
import { Badge } from "@/components/Badge";
import { Button } from "@/components/Button";
import { Card, Page } from "@/components/Page";
import { Empty, Loading } from "@/components/States";
import { toast } from "@/components/Toasts";
import { formatBytes } from "@/format";
import { useParam } from "@/paths";
import { draft, edit, parseVariables, toRequest } from "./draft";
import { Editor, type EditorHandle } from "./Editor";
import { EXAMPLES } from "./examples";
import { useReview, type Review } from "./review";
import "./deploy.css";

const ReviewPanel = lazy(async () => ({ default: (await import("./ReviewPanel")).ReviewPanel }));

/** As in manifests.proto. */
const TEXT_BYTES_MAX = 1024 * 1024;

const FORMATS: Partial<Record<ManifestFormat, string>> = {
  [ManifestFormat.COMPOSE]: "Compose",
  [ManifestFormat.KUBERNETES]: "Kubernetes",
};

const WRITES = [
  { verb: "create", resource: "services" },
  { verb: "patch", resource: "deployments", apiGroup: "apps" },
];

export default function DeployPage() {
  const isAllowed = useScopes(WRITES)?.some(({ everywhere, namespaces }) => everywhere || namespaces.length > 0);
  return (
    <Page title="Deploy">
      {isAllowed ? (
        <Workspace />
      ) : (
        <Card flush>
          {isAllowed === undefined ? (
            <Loading />
          ) : (
            <Empty icon={Lock} title="You do not have access">
              Deploying requires the permission to create services in a namespace.
            </Empty>
          )}
        </Card>
      )}
    </Page>
  );
}

function Workspace() {
  const fields = useStore(draft);
  const [namespace] = useParam("namespace");
  const review = useReview(useMemo(() => toRequest(fields, namespace), [fields, namespace]));
  const editor = useRef<EditorHandle>(null);
  const isEmpty = !fields.text.trim();
  const replace = (text: string) => editor.current?.replace(text);
  return (
    <div className="fill deploy">
      <section className="card tool" aria-label="Editor">
        <Settings onOpen={replace} />
        <div className="editor-frame">
          <Editor
            ref={editor}
            initialText={fields.text}
            onChange={(text) => edit({ text })}
            diagnostics={isEmpty ? NONE : review.result?.reply.diagnostics}
          />
          {!fields.text && <Start onChoose={replace} />}
        </div>
        <Status review={review} />
      </section>
      <Suspense
        fallback={
          <div className="card tool">
            <Loading />
          </div>
        }
      >
        <ReviewPanel
          review={review}
          isEmpty={isEmpty}
          problem={parseVariables(fields.variables).problem}
          onReveal={(range) => editor.current?.reveal(range)}
        />
      </Suspense>
    </div>
  );
}

const NONE: never[] = [];

function Settings({ onOpen }: { onOpen: (text: string) => void }) {
  const { variables, profiles, prune } = useStore(draft);
  const [namespace, setNamespace] = useParam("namespace");
  const [isOpen, setOpen] = useState(Boolean(variables || profiles || prune));
  return (
    <>
      <header className="tool-bar">
        <label className="row namespace">
          <span className="muted">Namespace</span>
          <input
            value={namespace}
            placeholder="From the manifest"
            maxLength={63}
            spellCheck={false}
            onChange={(event) => setNamespace(event.target.value)}
          />
        </label>
        <div className="row push">
          <Button icon={SlidersHorizontal} aria-expanded={isOpen} onClick={() => setOpen(!isOpen)}>
            Compose options
          </Button>
          <OpenButton onOpen={onOpen} />
        </div>
      </header>
      {isOpen && <ComposeOptions />}
    </>
  );
}

function ComposeOptions() {
  const { variables, profiles, prune } = useStore(draft);
  return (
    <div className="compose-options">
      <label className="field">
        Variables
        <textarea
          rows={3}
          value={variables}
          placeholder="NAME=value, one per line"
          spellCheck={false}
          autoComplete="off"
          onChange={(event) => edit({ variables: event.target.value })}
        />
      </label>
      <div className="stack">
        <label className="field">
          Profiles
          <input
            value={profiles}
            placeholder="None"
            spellCheck={false}
            onChange={(event) => edit({ profiles: event.target.value })}
          />
        </label>
        <label className="row">
          <input type="checkbox" checked={prune} onChange={(event) => edit({ prune: event.target.checked })} />
          Delete services not in the manifest
        </label>
      </div>
    </div>
  );
}

function OpenButton({ onOpen }: { onOpen: (text: string) => void }) {
  const input = useRef<HTMLInputElement>(null);
  const read = (file: File) => {
    if (file.size > TEXT_BYTES_MAX)
      toast(`${file.name} is larger than ${formatBytes(TEXT_BYTES_MAX)}`, "bad", "use gantry apply");
    else file.text().then(onOpen, () => toast(`${file.name} cannot be read`, "bad"));
  };
  return (
    <>
      <Button icon={FileUp} onClick={() => input.current?.click()}>
        Open a file
      </Button>
      <input
        hidden
        ref={input}
        type="file"
        accept=".yaml,.yml,.json"
        onChange={({ target }) => {
          if (target.files?.[0]) read(target.files[0]);
          // Otherwise choosing the same file again would have no effect.
          target.value = "";
        }}
      />
    </>
  );
}

function Start({ onChoose }: { onChoose: (text: string) => void }) {
  const examples = Object.entries(EXAMPLES).map(([name, text]) => (
    <Button key={name} onClick={() => onChoose(text)}>
      {name} example
    </Button>
  ));
  return (
    <div className="editor-start">
      <Empty icon={FileCode} title="Paste or drop a manifest" action={<div className="row">{examples}</div>}>
        A Compose file or Kubernetes objects, in YAML or JSON.
      </Empty>
    </div>
  );
}

function Status({ review }: { review: Review }) {
  const format = review.lastCheck && FORMATS[review.lastCheck.format];
  return (
    <footer className="tool-status">
      {format && <Badge>{format}</Badge>}
      <span className="optional">Kept in this tab until it is reloaded</span>
      <span className="push">
        <kbd>Esc</kbd> then <kbd>Tab</kbd> leaves the editor
      </span>
    </footer>
  );
}
