// The checks of `gantry doctor`. A run can take seconds, so the overview does not wait for it.

import { Diagnostics, DoctorStatus, type DoctorCheck, type GetFindingsReply } from "@proto/diagnostics_pb";
import { RefreshCw } from "lucide-react";
import { call } from "@/api/client";
import { serverNow } from "@/api/connection";
import { useQuery } from "@/api/query";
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

/** Lists the checks, worst first. */
export function Findings() {
  const refreshMs = ({ expiresAtMs }: GetFindingsReply) => Number(expiresAtMs) - serverNow();
  const query = useQuery(Diagnostics.method.getFindings, {}, { refreshMs });
  const run = () => call(Diagnostics.method.getFindings, { refresh: true }).then(query.refresh);
  return (
    <Card
      title="Doctor"
      description={
        query.data && (
          <>
            checked <Time ms={query.data.checkedAtMs} />
          </>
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
        {findings.map(({ object, reason, remedy }, index) => (
          <div key={index}>
            <p>
              {object && `${object}: `}
              {reason}
            </p>
            <p className="muted">
              <Prose text={remedy} />
            </p>
            <NextSteps hint={remedy} />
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
