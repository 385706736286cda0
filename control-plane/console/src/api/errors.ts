// Errors of API calls, with the reason and hint that the server attached.

import { Code, ConnectError } from "@connectrpc/connect";
import { ErrorInfoSchema } from "@/gen/google/rpc/error_details_pb";

/** A failed call, ready to be displayed. */
export interface ApiError {
  code: Code;
  message: string;
  /** What to do about it; may be empty. */
  hint: string;
  /** One of the reasons in docs/reference/api.md; empty if the error is not from a check of Gantry. */
  reason: string;
  /** Whether the same call may succeed later without any change. */
  transient: boolean;
}

/** A stream that should stay open has ended. */
export const CLOSED = new ConnectError("the server closed the stream", Code.Unavailable);

/** A stream that should send messages regularly has stopped doing so. */
export const SILENT = new ConnectError("the server does not respond", Code.Unavailable);

const TRANSIENT_CODES = [Code.Unavailable, Code.DeadlineExceeded, Code.Unknown, Code.Canceled];

/** Converts anything that a call can throw. */
export function toApiError(thrown: unknown): ApiError {
  const error = ConnectError.from(thrown);
  const [info] = error.findDetails(ErrorInfoSchema);
  const hint = info?.metadata.hint ?? "";
  const reason = info?.reason ?? "";
  // `fetch` rejects with a TypeError, whose text depends on the browser, if the connection fails.
  const message = error.cause instanceof TypeError ? "the server cannot be reached" : error.rawMessage;
  // A stream that is cut off ends in a protocol error, which has no details.
  const isCutOff = error.code === Code.Internal && !info;
  const transient = TRANSIENT_CODES.includes(error.code) || isCutOff || reason === "VERSION_TOO_OLD";
  return { code: error.code, message, hint, reason, transient };
}
