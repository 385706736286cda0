// The entry point of the console.

import "./styles/tokens.css";
import "./styles/base.css";
import "./styles/frame.css";
import "./styles/controls.css";
import "./styles/content.css";

import { createRoot } from "react-dom/client";
import { startSession } from "./api/session";
import { App } from "./shell/App";

void startSession();
const root = document.getElementById("root");
if (root) createRoot(root).render(<App />);
