// A button that opens a dialog.

import { useState, type ComponentProps, type ReactNode } from "react";
import { Button } from "./Button";

/** What every dialog of an action receives. */
export interface Closable {
  onClose: () => void;
}

type Props = Omit<ComponentProps<typeof Button>, "onClick"> & {
  /** Called only while the dialog is open. */
  dialog: (props: Closable) => ReactNode;
  /** Unless true, the button is absent. An open dialog stays, so that it can report its result. */
  when: boolean | undefined;
};

/** Offers an action. Pass the result of `useCan` in `when`. */
export function DialogButton({ dialog, when, ...button }: Props) {
  const [isOpen, setOpen] = useState(false);
  return (
    <>
      {when === undefined && <span hidden aria-busy />}
      {when && <Button {...button} onClick={() => setOpen(true)} />}
      {isOpen && dialog({ onClose: () => setOpen(false) })}
    </>
  );
}
