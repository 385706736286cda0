// Keeps a failing view from taking the navigation with it.

import { CircleAlert, RefreshCw } from "lucide-react";
import { Component, type ReactNode } from "react";
import { recoveries } from "@/api/connection";
import { Button } from "@/components/Button";
import { Card, Page } from "@/components/Page";
import { Empty } from "@/components/States";

/** The errors of files that could not be downloaded, because the server is down or an upgrade has replaced them. */
const downloadErrors = new WeakSet<Error>();
addEventListener("vite:preloadError", ({ payload }) => downloadErrors.add(payload));

interface Props {
  /** A change clears the error. */
  path: string;
  children: ReactNode;
}

/** Shows an error instead of its children after they have thrown one. */
export class ErrorBoundary extends Component<Props, { error?: Error }> {
  override state: { error?: Error } = {};
  private unsubscribe?: () => void;

  static getDerivedStateFromError(error: unknown) {
    return { error: error instanceof Error ? error : new Error(String(error)) };
  }

  override componentDidMount() {
    // A browser does not repeat a failed import, so only a reload helps.
    this.unsubscribe = recoveries.subscribe(() => this.isDownloadError() && location.reload());
  }

  override componentWillUnmount() {
    this.unsubscribe?.();
  }

  override componentDidUpdate(previous: Props, { error }: { error?: Error }) {
    if (error && previous.path !== this.props.path) this.setState({ error: undefined });
  }

  private isDownloadError() {
    return this.state.error !== undefined && downloadErrors.has(this.state.error);
  }

  override render() {
    if (!this.state.error) return this.props.children;
    const reload = (
      <Button variant="primary" icon={RefreshCw} onClick={() => location.reload()}>
        Reload
      </Button>
    );
    return (
      <Page title="Error">
        <Card>
          {this.isDownloadError() ? (
            <Empty icon={RefreshCw} title="This view could not be downloaded" action={reload}>
              The server is unreachable, or has been upgraded since this page was opened.
            </Empty>
          ) : (
            <Empty icon={CircleAlert} tone="bad" title="This view has failed" action={reload}>
              This is a bug in the console: <code>{this.state.error.message}</code>
            </Empty>
          )}
        </Card>
      </Page>
    );
  }
}
