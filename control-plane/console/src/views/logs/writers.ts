// Names and colours for the replicas that have written a log. The successive replicas of a slot differ in both.

import type { LogLine } from "./buffer";

/** How the lines of one replica are marked. */
export interface Writer {
  label: string;
  /** The number of a `--series` colour. */
  series: number;
}

const SERIES = 8;

/** Has no common divisor with `SERIES`, and keeps a successor away from the colours of the neighbouring slots. */
const SUCCESSOR_STEP = 5;

/** The characters of an id that are shown. */
const ID_LENGTH = 5;

type Source = Pick<LogLine, "replica" | "replicaId" | "revision">;

/** Identifies a container of a replica. */
export const keyOf = ({ replica, replicaId }: Source) => `${replica} ${replicaId}`;

/** Names a replica among those of its slot: by its revision, and by its id if that is not enough. */
export function labelOf({ replica, replicaId, revision }: Source, ofSlot: Source[]): string {
  if (ofSlot.length < 2) return replica;
  const isAmbiguous = ofSlot.filter((other) => other.revision === revision).length > 1;
  return `${replica} rev ${revision}${isAmbiguous ? ` ${replicaId.slice(0, ID_LENGTH)}` : ""}`;
}

/** Returns the writers by `keyOf`. The first replica of a slot has the same colour on every visit. */
export function writersOf(lines: LogLine[]): Map<string, Writer> {
  const sources = new Map(lines.filter(({ kind }) => kind !== "warning").map((line) => [keyOf(line), line]));
  const slots = new Map<string, Source[]>();
  for (const source of sources.values()) slots.set(source.replica, [...(slots.get(source.replica) ?? []), source]);
  const writers = new Map<string, Writer>();
  for (const [slot, ofSlot] of slots) {
    const sum = [...slot].reduce((total, character) => total + character.charCodeAt(0), 0);
    for (const [index, source] of ofSlot.entries()) {
      const series = ((sum + index * SUCCESSOR_STEP) % SERIES) + 1;
      writers.set(keyOf(source), { label: labelOf(source, ofSlot), series });
    }
  }
  return writers;
}
