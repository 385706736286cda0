// `Cluster.Exec` over a WebSocket: one message per binary frame, and the gRPC status as a last text frame.

import { create, fromBinary, toBinary, type MessageInitShape } from "@bufbuild/protobuf";
import { ExecInputSchema, ExecOutputSchema, type ExecStartSchema } from "@proto/streams_pb";
import { sessionKey } from "@/api/client";

/** How a command has ended. */
export type Ending = { exitCode: number } | { message: string; hint: string };

/** Receives what happens to a command. After `onEnd`, or after `close`, nothing is called. */
export interface ExecListener {
  onOutput: (data: Uint8Array) => void;
  onEnd: (ending: Ending) => void;
}

/** A running command. */
export interface Exec {
  write: (data: Uint8Array) => void;
  resize: (size: { rows: number; columns: number }) => void;
  close: () => void;
}

type Input = MessageInitShape<typeof ExecInputSchema>["input"];

/** The server accepts messages of 1 MiB, which a paste can exceed. */
const CHUNK_BYTES = 64 * 1024;

const LOST: Ending = { message: "the connection was lost", hint: "" };

/** Starts a command. Input is queued until the connection is open. */
export function exec(start: MessageInitShape<typeof ExecStartSchema>, { onOutput, onEnd }: ExecListener): Exec {
  const url = `${location.origin.replace(/^http/, "ws")}/gantry.api.v1.Cluster/Exec`;
  const socket = new WebSocket(url, ["gantry.v1", `gantry.session.${sessionKey()}`]);
  const queue: Input[] = [];
  const send = (input: Input) => {
    if (socket.readyState === WebSocket.CONNECTING) queue.push(input);
    if (socket.readyState === WebSocket.OPEN)
      socket.send(toBinary(ExecInputSchema, create(ExecInputSchema, { input })));
  };
  let ending = LOST;
  socket.binaryType = "arraybuffer";
  socket.onopen = () => queue.splice(0).forEach(send);
  socket.onclose = () => onEnd(ending);
  socket.onmessage = ({ data }: MessageEvent<ArrayBuffer | string>) => {
    if (typeof data === "string") return void (ending = failureOf(data) ?? ending);
    const { output } = fromBinary(ExecOutputSchema, new Uint8Array(data));
    if (output.case === "exitCode") ending = { exitCode: output.value };
    else if (output.value) onOutput(output.value);
  };
  send({ case: "start", value: start });
  return {
    write: (data) => {
      for (let at = 0; at < data.length; at += CHUNK_BYTES)
        send({ case: "stdin", value: data.subarray(at, at + CHUNK_BYTES) });
    },
    resize: (size) => send({ case: "resize", value: size }),
    close: () => {
      socket.onmessage = socket.onclose = null;
      // Closing during the handshake is reported as an error.
      if (socket.readyState === WebSocket.CONNECTING) socket.onopen = () => socket.close();
      else socket.close();
    },
  };
}

function failureOf(status: string): Ending | undefined {
  const { code, message, hint } = JSON.parse(status) as { code: number; message: string; hint: string };
  return code === 0 ? undefined : { message, hint };
}
