// An xterm.js terminal that fits its element, works under the content security policy, and does not trap the focus.

import { FitAddon } from "@xterm/addon-fit";
import { Terminal, type ITheme } from "@xterm/xterm";
import { STYLE_NONCE } from "@/shell/nonce";
import { cssVariable } from "@/shell/theme";
import "@xterm/xterm/css/xterm.css";

/** Dark in both themes, because programs assume that when they choose colours. */
const THEME: ITheme = {
  background: "#0d0e12",
  foreground: "#e3e5ec",
  cursor: "#9bb0ff",
  selectionBackground: "#4762e066",
  black: "#25272d",
  red: "#ff7b80",
  green: "#62d49d",
  yellow: "#f5c462",
  blue: "#7ea6ff",
  magenta: "#c79bf5",
  cyan: "#5ccfd6",
  white: "#c9ccd6",
  brightBlack: "#8b8e9b",
  brightRed: "#ff9598",
  brightGreen: "#8be5b9",
  brightYellow: "#fad98f",
  brightBlue: "#9bbcff",
  brightMagenta: "#dab9fa",
  brightCyan: "#8be2e7",
  brightWhite: "#ffffff",
};

/** Opens a terminal in `parent`. Returns it with the function that removes it. Only one may be open at a time. */
export function openScreen(parent: HTMLElement): { terminal: Terminal; dispose: () => void } {
  const terminal = new Terminal({
    theme: THEME,
    fontFamily: cssVariable("--font-mono"),
    fontSize: 13,
    lineHeight: 1.2,
    scrollback: 5_000,
    // A container chooses the text and the target of a link independently.
    linkHandler: { activate: () => {} },
  });
  const fit = new FitAddon();
  terminal.loadAddon(fit);
  terminal.attachCustomKeyEventHandler((event) => {
    const isLeaving = event.key === "Tab" && event.shiftKey;
    const isCopying = event.key === "c" && event.ctrlKey && terminal.hasSelection();
    return !isLeaving && !isCopying;
  });
  document.createElement = createElement;
  terminal.open(parent);
  fit.fit();
  const observer = new ResizeObserver(() => fit.fit());
  observer.observe(parent);
  const dispose = () => {
    observer.disconnect();
    terminal.dispose();
    Reflect.deleteProperty(document, "createElement");
  };
  return { terminal, dispose };
}

/**
 * Replaces the document's method while a terminal is open. xterm.js has no option for a nonce, sets 24-bit colours with
 * a `style` attribute, which the policy blocks, and ignores its option `documentOverride` for both.
 */
const createElement = ((tag: string, options?: ElementCreationOptions) => {
  const element = Document.prototype.createElement.call(document, tag, options);
  if (tag === "style") element.nonce = STYLE_NONCE;
  if (tag === "span") element.setAttribute = setAttribute;
  return element;
}) as Document["createElement"];

function setAttribute(this: HTMLElement, name: string, value: string): void {
  if (name === "style") this.style.cssText = value;
  else Element.prototype.setAttribute.call(this, name, value);
}
