// Builds the console into dist/.

import { fileURLToPath } from "node:url";
import { gzipSync } from "node:zlib";
import { defineConfig, type Plugin, type Rolldown } from "vite";

/** The most that a browser downloads to show any one view, after gzip. */
const FIRST_LOAD_BYTES_MAX = 300_000;

const path = (relative: string) => fileURLToPath(new URL(relative, import.meta.url));

export default defineConfig({
  base: "/ui/",
  resolve: { alias: { "@proto": path("src/gen/gantry/api/v1"), "@": path("src") } },
  // The server replaces this text in every response.
  html: { cspNonce: "__CSP_NONCE__" },
  plugins: [firstLoadBudget()],
  build: {
    target: "es2022",
    // The content security policy allows no inline scripts or fonts.
    assetsInlineLimit: 0,
    modulePreload: { polyfill: false },
    reportCompressedSize: false,
    // The icons are marked for React server components, which the console does not use.
    rolldownOptions: { onwarn: (warning, warn) => warning.code === "MODULE_LEVEL_DIRECTIVE" || warn(warning) },
  },
});

/** Fails the build if the entry point and one of its views together exceed the budget. */
function firstLoadBudget(): Plugin {
  return {
    name: "first-load-budget",
    writeBundle(_, bundle) {
      const entry = Object.values(bundle).find((file) => file.type === "chunk" && file.isEntry);
      if (entry?.type !== "chunk") return this.error("the bundle has no entry point");
      const loads = entry.dynamicImports.map((view) => ({
        view,
        bytes: compressedBytes(bundle, ["index.html", entry.fileName, view]),
      }));
      const largest = loads.reduce((a, b) => (b.bytes > a.bytes ? b : a));
      const message = `the largest first load is ${largest.bytes} of ${FIRST_LOAD_BYTES_MAX} bytes (${largest.view})`;
      if (largest.bytes > FIRST_LOAD_BYTES_MAX) this.error(message);
      this.info(message);
    },
  };
}

/** Returns the size after gzip of `roots` and everything that they import statically. */
function compressedBytes(bundle: Rolldown.OutputBundle, roots: string[]): number {
  const names = new Set(roots);
  let bytes = 0;
  for (const name of names) {
    const file = bundle[name];
    if (!file) continue;
    bytes += gzipSync(file.type === "chunk" ? file.code : file.source).length;
    if (file.type === "chunk") {
      for (const other of [...file.imports, ...(file.viteMetadata?.importedCss ?? [])]) names.add(other);
    }
  }
  return bytes;
}
