// Explains which rule of the ingress handles a URL, and why the others do not.

import type { MessageInitShape } from "@bufbuild/protobuf";
import { Summaries, type RuleVerdict, type UrlExplanation, type UrlRequestSchema } from "@proto/summaries_pb";
import { useState, type FormEvent } from "react";
import { useStream } from "@/api/query";
import { StatusBadge } from "@/components/Badge";
import { Button } from "@/components/Button";
import { Dialog } from "@/components/Dialog";
import type { Closable } from "@/components/DialogButton";
import { TextField } from "@/components/Fields";
import { Facts } from "@/components/Page";
import { Prose } from "@/components/Prose";
import { Loaded } from "@/components/States";
import { Table, type Column } from "@/components/Table";
import { plural } from "@/format";
import { Detailed } from "./parts";

const ruleOf = ({ object, position }: RuleVerdict) => `${object}, rule ${position + 1}`;

const OTHERS: Column<RuleVerdict>[] = [
  { header: "Other rule", cell: (rule) => <Detailed detail={ruleOf(rule)}>{rule.matches}</Detailed> },
  { header: "Why not", wrap: true, cell: ({ reason }) => <Prose text={reason} /> },
];

function Explanation({ request, status, matched, steps, others, othersTotal, isPartial, hint }: UrlExplanation) {
  const outcome = (
    <Detailed detail={status?.reason}>
      <StatusBadge status={status} />
    </Detailed>
  );
  const rule = matched && <Detailed detail={ruleOf(matched)}>{matched.matches}</Detailed>;
  return (
    <>
      <Facts facts={{ Request: request, Outcome: outcome, Rule: rule }} />
      {steps.length > 0 && (
        <ol aria-label="Steps" className="url-steps">
          {steps.map((step, index) => (
            <li key={index}>
              <Prose text={step} />
            </li>
          ))}
        </ol>
      )}
      {hint && (
        <p>
          <Prose text={hint} />
        </p>
      )}
      {others.length > 0 && (
        <Table
          label="Other rules"
          columns={OTHERS}
          rows={others}
          rowKey={(row) => `${others.indexOf(row)}`}
          empty={null}
        />
      )}
      {othersTotal > others.length && <p className="caption">And {plural(othersTotal - others.length, "rule")}.</p>}
      {isPartial && <p className="caption">Only the rules of namespaces that you may read are shown.</p>}
    </>
  );
}

/** Asks for a request. The explanation follows the cluster while the dialog is open. */
export function UrlDialog({ onClose }: Closable) {
  const [url, setUrl] = useState("");
  const [method, setMethod] = useState("GET");
  const [gateway, setGateway] = useState("");
  const [headers, setHeaders] = useState("");
  const [request, setRequest] = useState<MessageInitShape<typeof UrlRequestSchema> | null>(null);
  const query = useStream(Summaries.method.watchUrl, request);
  const submit = (event: FormEvent) => {
    event.preventDefault();
    setRequest({ url: url.trim(), method, gateway, headers: headers.split("\n").filter((line) => line.trim()) });
  };
  return (
    <Dialog title="Explain a URL" wide onClose={onClose}>
      <form className="stack" onSubmit={submit}>
        <TextField label="URL" placeholder="https://shop.example.com/api" required value={url} onChange={setUrl} />
        <div className="row wrap">
          <TextField label="Method" value={method} onChange={setMethod} />
          <TextField label="Gateway (optional)" placeholder="namespace/name" value={gateway} onChange={setGateway} />
        </div>
        <label className="field">
          Headers, one per line
          <textarea
            rows={2}
            spellCheck={false}
            placeholder="Name: value"
            value={headers}
            onChange={(event) => setHeaders(event.target.value)}
          />
        </label>
        {request && <Loaded query={query}>{Explanation}</Loaded>}
        <footer className="dialog-footer">
          <Button onClick={onClose}>Close</Button>
          <Button type="submit" variant="primary">
            Explain
          </Button>
        </footer>
      </form>
    </Dialog>
  );
}
