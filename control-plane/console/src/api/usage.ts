// Polls the history of usage, as often as the server has new values.

import type { DescMessage, DescMethodUnary, MessageInitShape, MessageShape } from "@bufbuild/protobuf";
import { call } from "./client";
import { sleep } from "./connection";
import { useSource, type Query } from "./query";

const REFRESH_MS_MIN = 1000;

/** Calls a method of `Usage`, and again after the delay that each reply states. */
export function useUsage<I extends DescMessage, O extends DescMessage>(
  method: DescMethodUnary<I, O>,
  input: MessageInitShape<I> | null,
): Query<MessageShape<O>> {
  const key = input && JSON.stringify([method.name, input]);
  return useSource<MessageShape<O>>(key, { keepPrevious: true }, async ({ signal, emit }) => {
    while (input && !signal.aborted) {
      const reply = await call(method, input, { signal });
      emit(reply);
      await sleep(Math.max((reply as { refreshAfterMs?: number }).refreshAfterMs ?? 0, REFRESH_MS_MIN), signal);
    }
  });
}
