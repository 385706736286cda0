// The frame around every view.

import { Compass } from "lucide-react";
import { useEffect, useRef, useState, type ComponentType } from "react";
import { Route, Router, Switch, useLocation } from "wouter";
import { useIsStale } from "@/api/connection";
import { session, UserContext } from "@/api/session";
import { useStore } from "@/api/store";
import { LinkButton } from "@/components/Button";
import { Card, Page } from "@/components/Page";
import { Empty, ErrorState, Loading } from "@/components/States";
import { Toasts } from "@/components/Toasts";
import { Banner } from "./Banner";
import { ErrorBoundary } from "./ErrorBoundary";
import { Login } from "./Login";
import { VIEWS, type View } from "./routes";
import { Sidebar } from "./Sidebar";

/** The console. */
export function App() {
  const current = useStore(session);
  switch (current.state) {
    case "unknown":
      return <main className="login">{current.error && <ErrorState error={current.error} />}</main>;
    case "anonymous":
      return <Login reason={current.error} />;
    case "active":
      return (
        <UserContext value={current.user} key={current.user.credential}>
          <Router base="/ui">
            <Frame />
          </Router>
        </UserContext>
      );
  }
}

function Frame() {
  const [path] = useLocation();
  const [firstPath] = useState(path);
  const main = useRef<HTMLElement>(null);
  useEffect(() => {
    scrollTo(0, 0);
    // The link that was followed is gone, so keyboard use continues in the new view.
    if (document.activeElement === document.body && path !== firstPath) main.current?.focus({ preventScroll: true });
  }, [path, firstPath]);
  useEffect(() => {
    addEventListener("keydown", focusSearch);
    return () => removeEventListener("keydown", focusSearch);
  }, []);
  return (
    <div className="frame">
      <a className="skip-link button primary" href="#main">
        Skip to the content
      </a>
      <Sidebar />
      <main id="main" ref={main} tabIndex={-1} data-stale={useIsStale()}>
        <Banner />
        <ErrorBoundary path={path}>
          <Views />
        </ErrorBoundary>
      </main>
      <Toasts />
    </div>
  );
}

function Views() {
  return (
    <Switch>
      {VIEWS.map((view) => (
        <Route key={view.pattern} path={view.pattern}>
          <LazyView view={view} />
        </Route>
      ))}
      <Route component={NotFound} />
    </Switch>
  );
}

const loadedViews = new Map<View, ComponentType>();

/** Like `lazy`, whose fallback React keeps for at least 300 ms. */
function LazyView({ view }: { view: View }) {
  const [outcome, setOutcome] = useState<{ error?: unknown }>();
  useEffect(() => {
    if (loadedViews.has(view)) return;
    view
      .load()
      .then((module) => loadedViews.set(view, module.default))
      .then(
        () => setOutcome({}),
        (error) => setOutcome({ error }),
      );
  }, [view]);
  if (outcome?.error) throw outcome.error;
  const Component = loadedViews.get(view);
  return Component ? <Component /> : <Loading />;
}

function NotFound() {
  return (
    <Page title="Not found">
      <Card>
        <Empty
          icon={Compass}
          title="No view has this address"
          action={<LinkButton href="/">Go to the overview</LinkButton>}
        />
      </Card>
    </Page>
  );
}

/** Focuses the view's search field on `/`, unless the user is typing. */
function focusSearch(event: KeyboardEvent): void {
  const [target] = event.composedPath();
  const isTyping =
    target instanceof HTMLElement && (target.isContentEditable || target.matches("input, textarea, select"));
  const search = document.querySelector<HTMLElement>("main input[type=search]");
  if (event.key !== "/" || isTyping || !search) return;
  event.preventDefault();
  search.focus();
}
