// The text editor of the manifest.

import { setDiagnostics } from "@codemirror/lint";
import { Compartment, EditorState, Transaction } from "@codemirror/state";
import { EditorView } from "@codemirror/view";
import type { ManifestDiagnostic, TextRange } from "@proto/manifests_pb";
import { useEffect, useImperativeHandle, useLayoutEffect, useRef, type Ref } from "react";
import { EXTENSIONS, locate, offsetOf } from "./codemirror";

/** What the page can do with the editor. */
export interface EditorHandle {
  /** Replaces the text, in a step that can be undone. */
  replace: (text: string) => void;
  /** Replaces the text with a newer version of it, and keeps the focus and the scroll position. */
  update: (text: string) => void;
  /** Puts the cursor at the start of a range. */
  reveal: (range: TextRange) => void;
}

interface EditorProps {
  ref: Ref<EditorHandle>;
  /** Read once, like `onChange`. */
  initialText: string;
  onChange: (text: string) => void;
  /** Those of the current text. While undefined, the previous ones move with the text. */
  diagnostics: ManifestDiagnostic[] | undefined;
  readOnly?: boolean;
}

const access = new Compartment();

/** Fills its parent. */
export function Editor({ ref, initialText, onChange, diagnostics, readOnly = false }: EditorProps) {
  const parent = useRef<HTMLDivElement>(null);
  const view = useRef<EditorView>(undefined);
  useLayoutEffect(() => {
    const listener = EditorView.updateListener.of(
      (update) => update.docChanged && onChange(update.state.doc.toString()),
    );
    view.current = new EditorView({
      parent: parent.current ?? undefined,
      doc: initialText,
      extensions: [EXTENSIONS, listener, access.of([])],
    });
    return () => view.current?.destroy();
  }, []);
  useEffect(() => {
    const state = view.current?.state;
    if (state && diagnostics) view.current?.dispatch(setDiagnostics(state, locate(state.doc, diagnostics)));
  }, [diagnostics]);
  useLayoutEffect(
    () => view.current?.dispatch({ effects: access.reconfigure(EditorState.readOnly.of(readOnly)) }),
    [readOnly],
  );
  useImperativeHandle(ref, () => ({
    update(text) {
      const old = view.current?.state.doc.toString() ?? "";
      let [from, kept] = [0, 0];
      const shared = Math.min(old.length, text.length);
      while (from < shared && old[from] === text[from]) from++;
      while (kept < shared - from && old.at(-1 - kept) === text.at(-1 - kept)) kept++;
      view.current?.dispatch({
        changes: { from, to: old.length - kept, insert: text.slice(from, text.length - kept) },
        annotations: Transaction.addToHistory.of(false),
      });
    },
    replace(insert) {
      view.current?.dispatch({
        changes: { from: 0, to: view.current.state.doc.length, insert },
        selection: { anchor: 0 },
        scrollIntoView: true,
      });
      view.current?.focus();
    },
    reveal({ line, column }) {
      if (!view.current) return;
      const anchor = offsetOf(view.current.state.doc, line, column);
      view.current.dispatch({ selection: { anchor }, effects: EditorView.scrollIntoView(anchor, { y: "center" }) });
      view.current.focus();
    },
  }));
  return <div className="editor" ref={parent} />;
}
