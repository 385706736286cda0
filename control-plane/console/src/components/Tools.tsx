// The controls that the log viewer and the terminal share. Their state is in the address.

import type { LucideIcon } from "lucide-react";
import { useParam } from "@/paths";
import { Button } from "./Button";

/** Like `useParam`, for a value that is on or off. */
export function useFlag(param: string, initial: boolean): [boolean, (value: boolean) => void] {
  const [text, setText] = useParam(param, initial ? "on" : "off");
  return [text === "on", (value) => setText(value ? "on" : "off")];
}

/** A button that switches a flag. */
export function Toggle(props: { param: string; initial?: boolean; icon: LucideIcon; label: string }) {
  const [isOn, set] = useFlag(props.param, props.initial ?? false);
  return (
    <Button variant="ghost" icon={props.icon} aria-label={props.label} aria-pressed={isOn} onClick={() => set(!isOn)} />
  );
}

/** Selects the query parameter `container`, which is empty for the first one. It is absent unless there is a choice. */
export function ContainerSelect({ containers = [] }: { containers?: string[] }) {
  const [selected, select] = useParam("container");
  if (containers.length < 2) return null;
  return (
    <select aria-label="Container" value={selected} onChange={(event) => select(event.target.value)}>
      {containers.map((name, index) => (
        <option key={name} value={index === 0 ? "" : name}>
          {name}
        </option>
      ))}
    </select>
  );
}
