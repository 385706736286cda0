// The secrets, without their values.

import { Summaries } from "@proto/summaries_pb";
import { KeyRound } from "lucide-react";
import { DataPage } from "./DataPage";

export default function SecretsPage() {
  return (
    <DataPage
      kind="secret"
      method={Summaries.method.watchSecrets}
      title="Secrets"
      description="Their values are never sent to the console."
      noun="secrets"
      icon={KeyRound}
      advice={
        <>
          Declare one in a manifest, or run <code>gantry secret create</code>.
        </>
      }
    />
  );
}
