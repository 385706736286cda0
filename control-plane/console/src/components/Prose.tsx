// Sentences from the server, which start in lower case and put commands between backticks.

import { capitalize } from "@/format";

/** Renders `text` as a sentence with inline code. Nothing else in it is interpreted. */
export function Prose({ text }: { text: string }) {
  return capitalize(text)
    .split(/`([^`]+)`/)
    .map((part, index) => (index % 2 === 1 ? <code key={index}>{part}</code> : part));
}
