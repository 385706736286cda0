// What a view shows while it has no data: loading, empty and error states.
//
// A view is usable once `main` has a heading and contains nothing with `aria-busy="true"`. Tests wait for that.

import { Code } from "@connectrpc/connect";
import {
  CircleAlert,
  CircleCheck,
  CloudOff,
  Inbox,
  Info,
  Lock,
  SearchX,
  TriangleAlert,
  type LucideIcon,
} from "lucide-react";
import type { ReactNode } from "react";
import type { ApiError } from "@/api/errors";
import type { Query } from "@/api/query";
import { capitalize } from "@/format";
import type { Tone } from "./Badge";
import { Button } from "./Button";
import { Prose } from "./Prose";

/** A placeholder. With `background`, the view counts as usable meanwhile. */
export function Loading({ rows = 4, background }: { rows?: number; background?: boolean }) {
  return (
    <div className="loading" role="status" aria-label="Loading" aria-busy={!background}>
      {Array.from({ length: rows }, (_, index) => (
        <span key={index} />
      ))}
    </div>
  );
}

interface EmptyProps {
  icon?: LucideIcon;
  tone?: Tone;
  title: string;
  action?: ReactNode;
  children?: ReactNode;
}

/** States that there is nothing to show, and what to do about it. */
export function Empty({ icon: Icon = Inbox, tone = "neutral", title, action, children }: EmptyProps) {
  return (
    <div className={`empty tone-${tone}`}>
      <span className="empty-icon">
        <Icon aria-hidden />
      </span>
      <strong>{title}</strong>
      {children && <div className="muted">{children}</div>}
      {action}
    </div>
  );
}

function describe(error: ApiError): Pick<EmptyProps, "icon" | "tone" | "title"> {
  if (error.transient) return { icon: CloudOff, tone: "warn", title: "Waiting for the server" };
  if (error.code === Code.NotFound) return { icon: SearchX, title: "Not found" };
  if (error.code === Code.PermissionDenied) return { icon: Lock, title: "You do not have access" };
  return { icon: CircleAlert, tone: "bad", title: "This could not be loaded" };
}

/** Takes the place of data that could not be read. */
export function ErrorState({ error, onRetry }: { error: ApiError; onRetry?: () => void }) {
  const action = onRetry && !error.transient && <Button onClick={onRetry}>Try again</Button>;
  return (
    <div role="alert">
      <Empty {...describe(error)} action={action}>
        <p>{error.message}</p>
        {error.hint && <p>{capitalize(error.hint)}</p>}
      </Empty>
    </div>
  );
}

/** The symbol of each tone. */
export const TONE_ICONS: Record<Tone, LucideIcon> = {
  ok: CircleCheck,
  info: Info,
  warn: TriangleAlert,
  bad: CircleAlert,
  neutral: Info,
};

/** A message within a view. */
export function Notice(props: { tone?: Tone; title?: ReactNode; actions?: ReactNode; children?: ReactNode }) {
  const { tone = "info", title, actions, children } = props;
  const Icon = TONE_ICONS[tone];
  return (
    <div className={`notice tone-${tone}`}>
      <Icon aria-hidden />
      <div className="grow">
        {title && <strong>{title}</strong>}
        {children && <div>{children}</div>}
      </div>
      {actions}
    </div>
  );
}

/** A failed action, with the server's hint. */
export function ErrorNotice({ error }: { error: ApiError }) {
  return (
    <div role="alert">
      <Notice tone="bad" title={error.message}>
        {error.hint && <Prose text={error.hint} />}
      </Notice>
    </div>
  );
}

interface LoadedProps<T> {
  query: Query<T>;
  /** As for `Loading`. */
  rows?: number;
  background?: boolean;
  children: (data: T) => ReactNode;
}

/** Renders a query's data, or else its loading or error state. */
export function Loaded<T>({ query, rows, background, children }: LoadedProps<T>) {
  if (query.error) return <ErrorState error={query.error} onRetry={query.refresh} />;
  if (query.data === undefined) return <Loading rows={rows} background={background} />;
  return (
    <>
      {children(query.data)}
      {query.loading && !background && <span hidden aria-busy />}
    </>
  );
}
