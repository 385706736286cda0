// The tabs of a service or replica, of which a user gets only those that are allowed.

import { Lock, SearchX } from "lucide-react";
import { lazy, Suspense, type ReactNode } from "react";
import { Card, Tabs } from "@/components/Page";
import { Empty, Loading } from "@/components/States";

/** The logs, loaded on demand. */
export const LogViewer = lazy(async () => ({ default: (await import("../logs/LogViewer")).LogViewer }));

/** The terminal, loaded on demand. */
export const Terminal = lazy(async () => ({ default: (await import("../terminal/Terminal")).Terminal }));

/** A part of a view. */
export interface Tab {
  /** The last segment of its address; empty for the first tab. */
  id: string;
  label: string;
  /** Undefined until the server has answered. */
  allowed: boolean | undefined;
  content: ReactNode;
}

interface TabbedProps {
  tabs: Tab[];
  current: string;
  hrefOf: (id: string) => string;
  /** Shown above the content. */
  children?: ReactNode;
}

/** The links to the tabs, and the content of the current one. */
export function TabbedContent({ tabs, current, hrefOf, children }: TabbedProps) {
  const links = tabs.filter(({ allowed }) => allowed).map(({ id, label }) => ({ label, href: hrefOf(id) }));
  const tab = tabs.find(({ id }) => id === current);
  return (
    <>
      <Tabs label="Sections" tabs={links} />
      {tabs.some(({ allowed }) => allowed === undefined) && <span hidden aria-busy />}
      {children}
      <Suspense key={current} fallback={<Loading />}>
        {tab?.allowed && tab.content}
      </Suspense>
      {(!tab || tab.allowed === false) && (
        <Card>
          <Empty icon={tab ? Lock : SearchX} title={tab ? "You do not have access" : "No tab has this address"} />
        </Card>
      )}
    </>
  );
}
