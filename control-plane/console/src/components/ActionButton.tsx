// A button that calls the API, after a confirmation if the action needs one.

import { useState, type ComponentProps, type ReactNode } from "react";
import { toApiError } from "@/api/errors";
import { Button } from "./Button";
import { ConfirmDialog } from "./Dialog";
import { toast } from "./Toasts";

interface ActionProps extends Omit<ComponentProps<typeof Button>, "onClick" | "children"> {
  children: string;
  run: () => Promise<unknown>;
  /** The toast after a success. */
  done: string;
  /** Asks first. `body` is rendered only while the dialog is open, so it can load a preview. */
  confirm?: { title: string; body: ReactNode; label?: string; danger?: boolean; wide?: boolean };
}

/** Runs an action and reports its result. Render it only if `useCan` allows the action. */
export function ActionButton({ run, done, confirm, children, ...button }: ActionProps) {
  const [state, setState] = useState<"idle" | "asking" | "running">("idle");
  const perform = () => run().then(() => toast(done));
  const start = () => {
    setState(confirm ? "asking" : "running");
    if (confirm) return;
    perform()
      .catch((thrown) => {
        const { message, hint } = toApiError(thrown);
        toast(message, "bad", hint);
      })
      .finally(() => setState("idle"));
  };
  return (
    <>
      <Button {...button} busy={state === "running"} onClick={start}>
        {children}
      </Button>
      {confirm && state === "asking" && (
        <ConfirmDialog
          {...confirm}
          label={confirm.label ?? children}
          onConfirm={perform}
          onClose={() => setState("idle")}
        >
          {confirm.body}
        </ConfirmDialog>
      )}
    </>
  );
}
