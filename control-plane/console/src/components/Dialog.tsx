// Modal dialogs on the native element, which traps the focus, restores it, and closes on Escape.

import { useId, useLayoutEffect, useRef, useState, type FormEvent, type ReactNode, type SyntheticEvent } from "react";
import { toApiError, type ApiError } from "@/api/errors";
import { Button } from "./Button";
import { ErrorNotice } from "./States";

interface DialogProps {
  title: string;
  wide?: boolean;
  onClose: () => void;
  children: ReactNode;
}

/** A dialog that is open for as long as it is rendered. */
export function Dialog({ title, wide, onClose, children }: DialogProps) {
  const element = useRef<HTMLDialogElement>(null);
  const id = useId();
  useLayoutEffect(() => {
    const dialog = element.current;
    dialog?.showModal();
    return () => dialog?.close();
  }, []);
  // React passes the event on to an enclosing dialog.
  const cancel = ({ target }: SyntheticEvent) => target === element.current && onClose();
  return (
    <dialog ref={element} className={wide ? "dialog wide" : "dialog"} aria-labelledby={id} onCancel={cancel}>
      <h2 id={id}>{title}</h2>
      {children}
    </dialog>
  );
}

interface ConfirmProps extends DialogProps {
  /** The text of the confirming button. */
  label: string;
  danger?: boolean;
  disabled?: boolean;
  /** The caller replaces the dialog after a success. */
  keepOpen?: boolean;
  /** The dialog closes when this succeeds, and shows the error otherwise. */
  onConfirm: () => Promise<unknown>;
}

/** A dialog that asks before an action. Its children may be form fields. */
export function ConfirmDialog({ label, danger, disabled, keepOpen, onConfirm, children, ...dialog }: ConfirmProps) {
  const [busy, setBusy] = useState(false);
  const [error, setError] = useState<ApiError>();
  const submit = (event: FormEvent) => {
    event.preventDefault();
    setBusy(true);
    setError(undefined);
    onConfirm()
      .then(keepOpen ? undefined : dialog.onClose, (thrown) => setError(toApiError(thrown)))
      .finally(() => setBusy(false));
  };
  return (
    <Dialog {...dialog}>
      <form className="stack" onSubmit={submit}>
        {children}
        {error && <ErrorNotice error={error} />}
        <footer className="dialog-footer">
          <Button onClick={dialog.onClose}>Cancel</Button>
          <Button type="submit" variant={danger ? "danger" : "primary"} busy={busy} disabled={disabled}>
            {label}
          </Button>
        </footer>
      </form>
    </Dialog>
  );
}
