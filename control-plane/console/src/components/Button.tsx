// Buttons, and links that look like them.

import type { LucideIcon } from "lucide-react";
import type { ComponentProps, ReactNode } from "react";
import { Link } from "wouter";

interface Appearance {
  variant?: "default" | "primary" | "danger" | "ghost";
  small?: boolean;
  icon?: LucideIcon;
}

const classOf = ({ variant = "default", small }: Appearance) => `button ${variant}${small ? " small" : ""}`;

/** A button. One without children needs an `aria-label`. While `busy`, it shows a spinner and ignores clicks. */
export function Button(props: Appearance & { busy?: boolean } & ComponentProps<"button">) {
  const { variant, small, icon: Icon, busy, children, onClick, ...rest } = props;
  return (
    <button
      type="button"
      title={rest["aria-label"]}
      className={`${classOf({ variant, small })}${children ? "" : " icon-only"}`}
      aria-disabled={busy || undefined}
      onClick={busy ? (event) => event.preventDefault() : onClick}
      {...rest}
    >
      {busy ? <span className="spinner" /> : Icon && <Icon aria-hidden />}
      {children}
    </button>
  );
}

/** A link to a view. */
export function LinkButton({
  href,
  icon: Icon,
  children,
  ...look
}: Appearance & { href: string; children: ReactNode }) {
  return (
    <Link href={href} className={classOf(look)}>
      {Icon && <Icon aria-hidden />}
      {children}
    </Link>
  );
}
