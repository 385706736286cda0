// The parts that a view is composed of.

import { ChevronRight } from "lucide-react";
import { Fragment, useEffect, useId, type ReactNode } from "react";
import { Link, useLocation } from "wouter";

interface PageProps {
  /** The heading, and the title of the tab. */
  title: string;
  /** The views above this one. */
  crumbs?: { label: string; href: string }[];
  /** Next to the heading, such as a status. */
  badge?: ReactNode;
  description?: ReactNode;
  actions?: ReactNode;
  children?: ReactNode;
}

/** A view: its header, and its children in a column. A child with the class `fill` takes the remaining height. */
export function Page({ title, crumbs = [], badge, description, actions, children }: PageProps) {
  const documentTitle = [title, ...crumbs.map(({ label }) => label).reverse(), "Gantry"].join(" · ");
  useEffect(() => void (document.title = documentTitle), [documentTitle]);
  return (
    <div className="page">
      <header className="page-header">
        <div className="page-heading">
          {crumbs.length > 0 && (
            <nav className="crumbs" aria-label="Breadcrumb">
              {crumbs.map(({ label, href }) => (
                <Fragment key={href}>
                  <Link href={href}>{label}</Link>
                  <ChevronRight aria-hidden />
                </Fragment>
              ))}
            </nav>
          )}
          <div className="row wrap">
            <h1>{title}</h1>
            {badge}
          </div>
          {description && <div className="muted">{description}</div>}
        </div>
        {actions && <div className="row wrap">{actions}</div>}
      </header>
      {children}
    </div>
  );
}

interface CardProps {
  title?: string;
  description?: ReactNode;
  actions?: ReactNode;
  /** No padding, for a table or a list. */
  flush?: boolean;
  className?: string;
  children: ReactNode;
}

/** A section of a view. With a title, it is a region of that name. */
export function Card({ title, description, actions, flush, className = "", children }: CardProps) {
  const id = useId();
  return (
    <section className={`card ${className}`} aria-labelledby={title && id}>
      {(title || actions) && (
        <header className="card-header">
          {title && <h2 id={id}>{title}</h2>}
          {description && <span className="muted">{description}</span>}
          {actions && <div className="row wrap push">{actions}</div>}
        </header>
      )}
      <div className={flush ? "card-body flush" : "card-body"}>{children}</div>
    </section>
  );
}

/** Links to the parts of a view. The current one is the longest `href` that the address starts with. */
export function Tabs({ label, tabs }: { label: string; tabs: { label: ReactNode; href: string }[] }) {
  const [path] = useLocation();
  const matching = tabs.filter(({ href }) => `${path}/`.startsWith(`${decodeURI(href)}/`));
  const [current] = matching.sort((a, b) => b.href.length - a.href.length);
  return (
    <nav className="tabs" aria-label={label}>
      {tabs.map((tab) => (
        <Link key={tab.href} href={tab.href} aria-current={tab === current ? "page" : undefined}>
          {tab.label}
        </Link>
      ))}
    </nav>
  );
}

/** Labelled values. Entries without a value are left out. */
export function Facts({ facts }: { facts: Record<string, ReactNode> }) {
  const entries = Object.entries(facts).filter(([, value]) => value || value === 0);
  return (
    <dl className="facts">
      {entries.map(([label, value]) => (
        <div key={label}>
          <dt>{label}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}

/** A key figure. Put several in an element with the class `stats`. */
export function Stat({
  label,
  value,
  unit,
  children,
}: {
  label: string;
  value: ReactNode;
  unit?: ReactNode;
  children?: ReactNode;
}) {
  return (
    <div className="stat">
      <div className="muted">{label}</div>
      <div className="stat-value">
        {value} {unit && <span className="stat-unit">{unit}</span>}
      </div>
      {children}
    </div>
  );
}
