// What the dialogs of actions share.

import type { ReactNode } from "react";
import { Badge } from "@/components/Badge";
import { ConfirmDialog } from "@/components/Dialog";
import type { Closable } from "@/components/DialogButton";
import { toast } from "@/components/Toasts";
import "./actions.css";

/** The objects that an action affects. */
export function Names({ label, names }: { label: string; names: string[] }) {
  return (
    <ul className="names" aria-label={label} tabIndex={0}>
      {[...new Set(names)].map((name) => (
        <li key={name}>
          <Badge>{name}</Badge>
        </li>
      ))}
    </ul>
  );
}

/** An action that needs nothing but a confirmation. */
export interface Question {
  title: string;
  label: string;
  /** What happens, and what is lost. */
  body: ReactNode;
  run: () => Promise<unknown>;
  /** The toast after a success. */
  done: string;
  isHarmless?: boolean;
}

/** Asks, and runs the action. */
export function QuestionDialog({ body, run, done, isHarmless, ...dialog }: Question & Closable) {
  return (
    <ConfirmDialog {...dialog} danger={!isHarmless} onConfirm={() => run().then(() => toast(done))}>
      <p>{body}</p>
    </ConfirmDialog>
  );
}
