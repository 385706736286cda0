// A shell in a replica. The address selects a container and one of a few shells, but never a command.

import type { Terminal as Screen } from "@xterm/xterm";
import { AudioLines, Lock, RotateCw } from "lucide-react";
import { useEffect, useRef, useState } from "react";
import { useCan } from "@/api/access";
import { Badge } from "@/components/Badge";
import { Button } from "@/components/Button";
import { Prose } from "@/components/Prose";
import { Empty, Loading, Notice } from "@/components/States";
import { ContainerSelect, Toggle, useFlag } from "@/components/Tools";
import { capitalize } from "@/format";
import { useParam } from "@/paths";
import { exec, type Ending } from "./exec";
import { openScreen } from "./screen";
import "./terminal.css";

interface TerminalProps {
  namespace: string;
  /** The id of the replica. */
  replica: string;
  /** The names of the containers, starting with the main one. */
  containers?: string[];
}

const SHELLS = ["bash", "sh", "ash", "zsh"];
const DEFAULT_COMMAND = ["sh", "-c", "command -v bash >/dev/null && exec bash || exec sh"];

/** A WebSocket cannot slow its sender down, so output is skipped while this much waits to be drawn. */
const BACKLOG_BYTES_MAX = 2 * 1024 * 1024;
const SKIPPED = "\r\n\x1b[0;33m[output was skipped, because it arrived faster than it can be shown]\x1b[0m\r\n";

type State = "connecting" | "connected" | Ending;

/** A panel that fills the rest of a `Page`. */
export function Terminal(props: TerminalProps) {
  const isAllowed = useCan("create", "replicas/exec", props.namespace);
  if (isAllowed) return <Session {...props} />;
  return (
    <section className="card">
      {isAllowed === undefined ? (
        <Loading />
      ) : (
        <Empty icon={Lock} title="You do not have access">
          A terminal requires the permission to create replicas/exec in {props.namespace}.
        </Empty>
      )}
    </section>
  );
}

function Session({ namespace, replica, containers }: TerminalProps) {
  const [shell, setShell] = useParam("shell");
  const [container] = useParam("container");
  const command = SHELLS.includes(shell) ? [shell] : DEFAULT_COMMAND;
  const { parent, state, restart } = useSession({ namespace, replica, container, command });
  return (
    <section className="card fill tool" aria-label="Terminal">
      <header className="tool-bar">
        <ContainerSelect containers={containers} />
        <select aria-label="Shell" value={shell} onChange={(event) => setShell(event.target.value)}>
          <option value="">Default shell</option>
          {SHELLS.map((name) => (
            <option key={name}>{name}</option>
          ))}
        </select>
        <div className="row push">
          <Toggle param="reader" icon={AudioLines} label="Screen reader mode" />
          <Button icon={RotateCw} variant={typeof state === "string" ? "default" : "primary"} onClick={restart}>
            New session
          </Button>
        </div>
      </header>
      {typeof state === "object" && "message" in state && (
        <div className="terminal-problem" role="alert">
          <Notice tone="bad" title={state.message}>
            <Prose text={state.hint} />
          </Notice>
        </div>
      )}
      <div className="terminal-frame">
        <div ref={parent} />
      </div>
      <Status state={state} />
    </section>
  );
}

function Status({ state }: { state: State }) {
  const exitCode = typeof state === "object" && "exitCode" in state ? state.exitCode : undefined;
  const ending = exitCode === undefined ? "Disconnected" : `Exited with code ${exitCode}`;
  return (
    <footer className="tool-status">
      <span role="status">
        <Badge dot tone={state === "connected" ? "ok" : state === "connecting" || exitCode === 0 ? "neutral" : "bad"}>
          {typeof state === "string" ? capitalize(state) : ending}
        </Badge>
      </span>
      <span className="push">
        <kbd>Shift</kbd> <kbd>Tab</kbd> leaves the terminal
      </span>
    </footer>
  );
}

interface Target {
  namespace: string;
  replica: string;
  container: string;
  command: string[];
}

/** Runs the command on a new screen whenever the target changes. It never reconnects by itself. */
function useSession(target: Target) {
  const parent = useRef<HTMLDivElement>(null);
  const [screen, setScreen] = useState<Screen>();
  const [state, setState] = useState<State>("connecting");
  const [restarts, setRestarts] = useState(0);
  const [screenReaderMode] = useFlag("reader", false);
  useEffect(() => {
    if (!parent.current) return;
    const { terminal, dispose } = openScreen(parent.current);
    setScreen(terminal);
    setState("connecting");
    const close = attach(terminal, target, setState);
    terminal.focus();
    return () => {
      close();
      dispose();
    };
  }, [JSON.stringify(target), restarts]);
  useEffect(() => {
    if (screen) screen.options.screenReaderMode = screenReaderMode;
  }, [screen, screenReaderMode]);
  return { parent, state, restart: () => setRestarts(restarts + 1) };
}

/** Connects a screen to a new command. Returns the function that ends the command. */
function attach(screen: Screen, target: Target, setState: (state: State) => void): () => void {
  let [backlog, isSkipping] = [0, false];
  const onOutput = (data: Uint8Array) => {
    setState("connected");
    const wasSkipping = isSkipping;
    isSkipping = backlog > (wasSkipping ? 0 : BACKLOG_BYTES_MAX);
    if (isSkipping && !wasSkipping) screen.write(SKIPPED);
    if (isSkipping) return;
    backlog += data.length;
    screen.write(data, () => (backlog -= data.length));
  };
  const onEnd = (ending: Ending) => {
    screen.options.disableStdin = true;
    screen.write("\x1b[?25l");
    setState(ending);
  };
  const size = { rows: screen.rows, columns: screen.cols };
  const start = { ...target, size, tty: true, stdin: true, environment: ["TERM=xterm-256color"] };
  const command = exec(start, { onOutput, onEnd });
  screen.onData((text) => command.write(new TextEncoder().encode(text)));
  screen.onBinary((bytes) => command.write(Uint8Array.from(bytes, (byte) => byte.charCodeAt(0))));
  screen.onResize(({ rows, cols }) => command.resize({ rows, columns: cols }));
  return command.close;
}
