// Reports the results of actions. A success disappears by itself; anything else stays until it is dismissed.

import { X } from "lucide-react";
import { Store, useStore } from "@/api/store";
import { capitalize } from "@/format";
import type { Tone } from "./Badge";
import { Button } from "./Button";
import { Notice } from "./States";

interface Toast {
  id: number;
  tone: Tone;
  message: string;
  hint: string;
}

const SUCCESS_MS = 5_000;
const TOASTS_MAX = 4;

const toasts = new Store<Toast[]>([]);
let lastId = 0;

const dismiss = (id: number) => toasts.set(toasts.get().filter((other) => other.id !== id));

/** Shows a message. */
export function toast(message: string, tone: Tone = "ok", hint = ""): void {
  const id = ++lastId;
  toasts.set([...toasts.get(), { id, tone, message, hint }].slice(-TOASTS_MAX));
  if (tone === "ok") setTimeout(() => dismiss(id), SUCCESS_MS);
}

/** The place of all toasts. */
export function Toasts() {
  return (
    <div className="toasts" role="status" aria-label="Notifications">
      {useStore(toasts).map(({ id, tone, message, hint }) => (
        <Notice
          key={id}
          tone={tone}
          title={message}
          actions={<Button small variant="ghost" icon={X} aria-label="Dismiss" onClick={() => dismiss(id)} />}
        >
          {capitalize(hint)}
        </Notice>
      ))}
    </div>
  );
}
