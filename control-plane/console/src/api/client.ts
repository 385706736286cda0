// Calls the public API over gRPC-Web. The browser adds the session cookie.

import type {
  DescMessage,
  DescMethodServerStreaming,
  DescMethodUnary,
  MessageInitShape,
  MessageShape,
} from "@bufbuild/protobuf";
import { createGrpcWebTransport } from "@connectrpc/connect-web";

/** The name in `localStorage` of the session key. */
export const SESSION_KEY_ITEM = "gantry.session";

/** The header that carries the session key. Cookies are not isolated by port, so the cookie alone is not accepted. */
export const SESSION_KEY_HEADER = "x-gantry-session";

/** Returns the session key; empty without a session. */
export function sessionKey(): string {
  return localStorage.getItem(SESSION_KEY_ITEM) ?? "";
}

const transport = createGrpcWebTransport({ baseUrl: location.origin });
const headers = () => ({ [SESSION_KEY_HEADER]: sessionKey() });

const CALL_TIMEOUT_MS = 30_000;

/** Calls a unary method, such as `Cluster.method.updateNode`. Throws what `toApiError` converts. */
export async function call<I extends DescMessage, O extends DescMessage>(
  method: DescMethodUnary<I, O>,
  input: MessageInitShape<I>,
  { signal, timeoutMs = CALL_TIMEOUT_MS }: { signal?: AbortSignal; timeoutMs?: number } = {},
): Promise<MessageShape<O>> {
  return (await transport.unary(method, signal, timeoutMs, headers(), input)).message;
}

/** Opens a server stream. Resolves once the server has accepted the call. */
export async function openStream<I extends DescMessage, O extends DescMessage>(
  method: DescMethodServerStreaming<I, O>,
  input: MessageInitShape<I>,
  signal: AbortSignal,
): Promise<AsyncIterable<MessageShape<O>>> {
  async function* inputs() {
    yield input;
  }
  return (await transport.stream(method, signal, undefined, headers(), inputs())).message;
}
