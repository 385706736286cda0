// Finds the commands that a hint quotes. Only their syntax is interpreted, never the sentence around them.

/** A command of the CLI. */
export interface Command {
  /** The subcommands, followed by the arguments. */
  words: string[];
  /** From `-n` or `-p`. */
  namespace?: string;
  /** The other options, with an empty value for a flag. */
  options: Map<string, string>;
}

const NAMESPACE_OPTIONS = ["-n", "--namespace", "-p", "--project-name"];
const VALUE_OPTIONS = [...NAMESPACE_OPTIONS, "--container", "--copy", "--node", "--tail"];

/** Returns the commands between backticks or quotes, each once. */
export function findCommands(text: string): Command[] {
  const lines = [...text.matchAll(/([`'])gantry ([^`']+)\1/g)].map((match) => match[2] ?? "");
  return [...new Set(lines)].map(parse);
}

function parse(line: string): Command {
  const command: Command = { words: [], options: new Map() };
  const tokens = line.split(/\s+/);
  for (let token = tokens.shift(); token !== undefined; token = tokens.shift()) {
    const value = (VALUE_OPTIONS.includes(token) && tokens.shift()) || "";
    if (NAMESPACE_OPTIONS.includes(token)) command.namespace = value;
    else if (token.startsWith("-")) command.options.set(token, value);
    else command.words.push(token);
  }
  return command;
}
