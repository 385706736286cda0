// Applies the chosen theme before the first paint. See src/shell/theme.ts.
document.documentElement.dataset.theme =
  localStorage.getItem("gantry.theme") ?? (matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light");
