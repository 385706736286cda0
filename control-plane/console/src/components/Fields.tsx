// The fields of forms.

import type { ComponentProps, ReactNode } from "react";

type TextProps = Omit<ComponentProps<"input">, "onChange"> & { label: string; onChange: (value: string) => void };

/** A line of text with its label. */
export function TextField({ label, onChange, ...input }: TextProps) {
  return (
    <label className="field">
      {label}
      <input spellCheck={false} autoComplete="off" {...input} onChange={(event) => onChange(event.target.value)} />
    </label>
  );
}

/** An option, described by its children. */
export function Checkbox(props: { checked: boolean; onChange: (checked: boolean) => void; children: ReactNode }) {
  return (
    <label className="checkbox">
      <input type="checkbox" checked={props.checked} onChange={(event) => props.onChange(event.target.checked)} />
      <span>{props.children}</span>
    </label>
  );
}
