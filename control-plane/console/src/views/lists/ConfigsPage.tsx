// The configs, without their content.

import { Summaries } from "@proto/summaries_pb";
import { FileCog } from "lucide-react";
import { DataPage } from "./DataPage";

export default function ConfigsPage() {
  return (
    <DataPage
      kind="config"
      method={Summaries.method.watchConfigs}
      title="Configs"
      description="Files and settings that containers receive from the cluster."
      noun="configs"
      icon={FileCog}
      advice={
        <>
          Declare one in a manifest, or run <code>gantry config create</code>.
        </>
      }
    />
  );
}
