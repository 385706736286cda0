// The checks of `gantry doctor`. A run can take seconds, so the overview does not wait for it.

import { Diagnostics, DoctorStatus, type DoctorCheck, type GetFindingsReply } from "@proto/diagnostics_pb";
import { Kind } from "@proto/resources_pb";
import type { Problem } from "@proto/summaries_pb";
import { RefreshCw } from "lucide-react";
import { useMemo, useRef } from "react";
import { call } from "@/api/client";
import { serverNow, sleep } from "@/api/connection";
import { useSource } from "@/api/query";
import { ActionButton } from "@/components/ActionButton";
import type { Tone } from "@/components/Badge";
import { Card } from "@/components/Page";
import { Prose } from "@/components/Prose";
import { Loaded, TONE_ICONS } from "@/components/States";
import { Time } from "@/components/Time";
import { formatConstant, plural } from "@/format";
import { NextSteps } from "../actions/NextSteps";

const TONES: Record<DoctorStatus, Tone> = {
  [DoctorStatus.UNSPECIFIED]: "neutral",
  [DoctorStatus.OK]: "ok",
  [DoctorStatus.UNKNOWN]: "neutral",
  [DoctorStatus.WARNING]: "warn",
  [DoctorStatus.ERROR]: "bad",
};

/** How often outdated checks are requested. A server repeats them only every 10 seconds. */
const OUTDATED_REFRESH_MS = 2_000;

/** Returns when a server or node last failed or recovered, on the server's clock. It may be too late, or else 0. */
function useChangedAtMs(problems: Problem[]): number {
  const machines = problems.filter(({ kind }) => kind === Kind.UNSPECIFIED || kind === Kind.NODE);
  const situation = machines.map(({ name, status }) => `${name} ${status?.label}`).join();
  const hadProblems = useRef(false);
  hadProblems.current ||= machines.length > 0;
  return useMemo(() => (hadProblems.current ? serverNow() : 0), [situation]);
}

/** Lists the checks, worst first. Those from before a change of the machines in `problems` are not shown. */
export function Findings({ problems }: { problems: Problem[] }) {
  const changedAtMs = useChangedAtMs(problems);
  const query = useSource<GetFindingsReply>(`findings ${changedAtMs}`, {}, async ({ signal, emit }) => {
    for (let refresh = changedAtMs > 0; !signal.aborted;) {
      const reply = await call(Diagnostics.method.getFindings, { refresh }, { signal });
      refresh = reply.checkedAtMs < changedAtMs;
      if (!refresh) emit(reply);
      await sleep(Math.max(refresh ? 0 : Number(reply.expiresAtMs) - serverNow(), OUTDATED_REFRESH_MS), signal);
    }
  });
  const run = () => call(Diagnostics.method.getFindings, { refresh: true }).then(query.refresh);
  return (
    <Card
      title="Doctor"
      description={
        query.data ? (
          <>
            checked <Time ms={query.data.checkedAtMs} />
          </>
        ) : (
          query.loading && "checking…"
        )
      }
      actions={
        <ActionButton small variant="ghost" icon={RefreshCw} run={run} done="The checks have run">
          Check again
        </ActionButton>
      }
      flush
    >
      <Loaded query={query} background>
        {({ checks }) => (
          <ul className="list checks">
            {checks
              .toSorted((a, b) => b.status - a.status)
              .map((check) => (
                <Check key={check.name} check={check} />
              ))}
          </ul>
        )}
      </Loaded>
    </Card>
  );
}

function Check({ check: { name, status, summary, findings, findingsOmitted } }: { check: DoctorCheck }) {
  const tone = TONES[status] ?? "neutral";
  const Icon = TONE_ICONS[tone];
  return (
    <li className={`tone-${tone}`}>
      <Icon role="img" aria-hidden={false} aria-label={formatConstant(DoctorStatus[status] ?? "unknown")} />
      <span className="check-name">{name === "mtu" ? "MTU" : formatConstant(name)}</span>
      <div className="grow problem">
        {findings.length === 0 && <span className="muted">{summary}</span>}
        {findings.map(({ object, reason, remedy, remedies }, index) => (
          <div key={index}>
            <p>
              {object && `${object}: `}
              {reason}
            </p>
            <p className="muted">
              <Prose text={remedy} />
            </p>
            <NextSteps remedies={remedies} />
          </div>
        ))}
        {findingsOmitted > 0 && (
          <p className="muted">
            <code>gantry doctor -o json</code> lists {plural(findingsOmitted, "more finding")}.
          </p>
        )}
      </div>
    </li>
  );
}
