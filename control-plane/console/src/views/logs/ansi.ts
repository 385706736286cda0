// Turns untrusted terminal output into runs of plain text. Only colours and bold type survive.

import Anser from "anser";

/** Text of one appearance. */
export interface Run {
  text: string;
  className: string;
  isMatch: boolean;
}

/** A colour sequence (captured), or any other control sequence, command string or control character except a tab. */
const CONTROL = /(\x1b\[[\d;]*m)|\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b]*(?:\x07|\x1b\\)|[\x00-\x08\x0a-\x1f\x7f]/g;
const COLOR = /\x1b\[[\d;]*m/g;

/** The most colour changes, and the most matches, that are drawn in one line. */
const RUNS_MAX = 200;

/** Removes everything that controls a terminal, except for colours. */
export function sanitize(output: string): string {
  return output.replace(CONTROL, "$1");
}

/** Removes the colours from the result of `sanitize`. */
export function withoutColors(colored: string): string {
  return colored.replace(COLOR, "");
}

/** Returns a pattern that finds `search` literally, ignoring case. */
export function patternOf(search: string): RegExp | undefined {
  return search ? new RegExp(search.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&"), "gi") : undefined;
}

/** Splits the result of `sanitize` wherever its colour changes, and around the matches of `pattern`. */
export function toRuns(colored: string, pattern: RegExp | undefined): Run[] {
  const parts = toParts(colored);
  const text = parts.map((part) => part.text).join("");
  const matches = pattern ? [...text.matchAll(pattern)].slice(0, RUNS_MAX) : [];
  // A match lies between an even entry and the next one.
  const edges = matches.flatMap((match) => [match.index, match.index + match[0].length]);
  const runs: Run[] = [];
  let [position, edge] = [0, 0];
  for (const part of parts) {
    for (const end = position + part.text.length; position < end;) {
      while ((edges[edge] ?? Infinity) <= position) edge++;
      const next = Math.min(end, edges[edge] ?? end);
      runs.push({ text: text.slice(position, next), className: part.className, isMatch: edge % 2 === 1 });
      position = next;
    }
  }
  return runs;
}

function toParts(colored: string): Omit<Run, "isMatch">[] {
  const changes = colored.match(COLOR)?.length ?? 0;
  if (changes === 0 || changes > RUNS_MAX) return [{ text: withoutColors(colored), className: "" }];
  return Anser.ansiToJson(colored, { remove_empty: true }).map(({ content, fg, bg, decorations }) => ({
    text: content,
    className: `${hueOf(bg) || hueOf(fg)} ${decorations.includes("bold") ? "ansi-bold" : ""}`,
  }));
}

/** By the bits of red, green and blue. Greys get the normal text colour. */
const HUES = ["", "ansi-red", "ansi-green", "ansi-yellow", "ansi-blue", "ansi-magenta", "ansi-cyan", ""];

/** Returns the nearest of six hues for `R, G, B`, because an exact colour may be unreadable in one of the themes. */
function hueOf(color: string | null): string {
  const channels = (color ?? "").split(",").map(Number);
  const threshold = Math.max(...channels) * 0.6;
  return HUES[channels.reduce((bits, channel, index) => bits | (Number(channel > threshold) << index), 0)] ?? "";
}
