// The configuration of the YAML editor, and the conversion of the server's positions to its offsets.

import { defaultKeymap, history, historyKeymap, indentWithTab } from "@codemirror/commands";
import { HighlightStyle, syntaxHighlighting } from "@codemirror/language";
import { lintGutter, type Diagnostic } from "@codemirror/lint";
import { StateEffect, type Text } from "@codemirror/state";
import {
  EditorView,
  highlightActiveLine,
  highlightActiveLineGutter,
  highlightSpecialChars,
  keymap,
  lineNumbers,
  ViewPlugin,
} from "@codemirror/view";
import { tags } from "@lezer/highlight";
import { ManifestDiagnostic_Severity as Severity, type ManifestDiagnostic } from "@proto/manifests_pb";
import { capitalize } from "@/format";
import { STYLE_NONCE } from "@/shell/nonce";

const highlighting = HighlightStyle.define([
  { tag: [tags.propertyName, tags.definition(tags.propertyName)], color: "var(--accent-text)" },
  { tag: [tags.string, tags.special(tags.string)], color: "var(--ok-text)" },
  { tag: [tags.labelName, tags.typeName, tags.keyword], color: "var(--warn-text)" },
  { tag: [tags.comment, tags.meta, tags.punctuation], color: "var(--text-muted)" },
]);

async function loadYaml(view: EditorView) {
  const { yaml } = await import("@codemirror/lang-yaml");
  view.dispatch({ effects: StateEffect.appendConfig.of(yaml()) });
}

/** Downloads the parser with the first text, since an empty editor has nothing to highlight. */
const yamlOnDemand = ViewPlugin.define((view) => {
  let isRequested = false;
  function update() {
    if (isRequested || view.state.doc.length === 0) return;
    isRequested = true;
    // The editor works without it, and the next change tries again.
    loadYaml(view).catch(() => (isRequested = false));
  }
  update();
  return { update };
});

const underline = (color: string) => ({
  background: "none",
  textDecoration: `underline wavy ${color}`,
  textUnderlineOffset: "3px",
  textDecorationSkipInk: "none",
});
const marker = (color: string) => ({ content: "normal", background: color });

const theme = EditorView.theme({
  "&": { height: "100%", fontSize: "0.8125rem" },
  "&.cm-focused": { outline: "none" },
  ".cm-scroller": { fontFamily: "var(--font-mono)", lineHeight: "21px" },
  ".cm-content": { padding: "10px 0", caretColor: "var(--text)" },
  ".cm-gutters": { border: "none", background: "var(--surface)", color: "var(--text-muted)" },
  ".cm-lineNumbers .cm-gutterElement": { minWidth: "28px", padding: "0 10px 0 0" },
  ".cm-activeLine, .cm-activeLineGutter": { background: "none" },
  "&.cm-focused .cm-activeLine, &.cm-focused .cm-activeLineGutter": { background: "var(--surface-sunken)" },
  ".cm-lintRange-error": underline("var(--bad)"),
  ".cm-lintRange-warning": underline("var(--warn)"),
  ".cm-lint-marker": { width: "8px", height: "8px", margin: "4px", borderRadius: "50%" },
  ".cm-lint-marker-error": marker("var(--bad)"),
  ".cm-lint-marker-warning": marker("var(--warn)"),
  ".cm-tooltip": {
    maxWidth: "480px",
    border: "1px solid var(--border-strong)",
    background: "var(--surface)",
    boxShadow: "var(--shadow-raised)",
  },
  ".cm-panels": { borderColor: "var(--border)", background: "var(--surface-sunken)", color: "var(--text)" },
  ".cm-textfield, .cm-button": {
    minHeight: "26px",
    border: "1px solid var(--border-strong)",
    borderRadius: "var(--radius)",
    background: "var(--surface)",
    fontSize: "0.75rem",
  },
  ".cm-panel.cm-search [name=close]": { color: "var(--text-muted)" },
});

/** When Chromium itself replaces a selection, it adds a `style` attribute, which violates the content security policy. */
const replaceSelection = EditorView.domEventHandlers({
  beforeinput({ inputType, data }, view) {
    if (inputType !== "insertText" || !data || view.state.selection.main.empty) return false;
    view.dispatch(view.state.replaceSelection(data), { userEvent: "input.type", scrollIntoView: true });
    return true;
  },
});

/** Adds the search once the editor is shown, which keeps it out of the first load. Until then, the browser's applies. */
const lazySearch = ViewPlugin.define((view) => {
  import("@codemirror/search").then(
    ({ search, searchKeymap }) =>
      view.dispatch({ effects: StateEffect.appendConfig.of([search({ top: true }), keymap.of(searchKeymap)]) }),
    () => {},
  );
  return {};
});

/** Everything but the listeners. Tab indents; Escape followed by Tab leaves the editor. */
export const EXTENSIONS = [
  EditorView.cspNonce.of(STYLE_NONCE),
  EditorView.contentAttributes.of({ "aria-label": "Manifest", tabindex: "0" }),
  lintGutter(),
  lineNumbers(),
  highlightActiveLine(),
  highlightActiveLineGutter(),
  highlightSpecialChars(),
  history(),
  lazySearch,
  keymap.of([...defaultKeymap, ...historyKeymap, indentWithTab]),
  replaceSelection,
  yamlOnDemand,
  syntaxHighlighting(highlighting),
  theme,
];

/** Returns the offset of a position that counts lines and code points from 1, and may lie beyond the text. */
export function offsetOf(text: Text, lineNumber: number, column: number): number {
  if (lineNumber > text.lines) return text.length;
  const line = text.line(Math.max(lineNumber, 1));
  return line.from + [...line.text].slice(0, Math.max(column - 1, 0)).join("").length;
}

/** Converts the diagnostics that have a place in the text. */
export function locate(text: Text, diagnostics: ManifestDiagnostic[]): Diagnostic[] {
  return diagnostics.flatMap(({ range, severity, message, hint }) => {
    if (!range) return [];
    const from = offsetOf(text, range.line, range.column);
    return {
      from,
      to: Math.max(from, offsetOf(text, range.endLine, range.endColumn)),
      severity: severity === Severity.WARNING ? "warning" : "error",
      message: [message, hint].filter(Boolean).map(capitalize).join("\n"),
    };
  });
}
