// The page for a user without a session. The address is kept, so the requested view follows.

import { useEffect, useState, type FormEvent } from "react";
import type { ApiError } from "@/api/errors";
import { logIn } from "@/api/session";
import { listProviders, startSignIn } from "@/api/signIn";
import { Button } from "@/components/Button";
import { ErrorNotice } from "@/components/States";
import { Brand } from "./Brand";

/** `reason` is why the previous session or link is not valid. */
export function Login({ reason }: { reason?: ApiError }) {
  const [token, setToken] = useState("");
  const [busy, setBusy] = useState(false);
  const [failure, setFailure] = useState<ApiError>();
  const [providers, setProviders] = useState<string[]>([]);
  useEffect(() => {
    void listProviders().then((listed) => (listed.error ? setFailure(listed.error) : setProviders(listed.reply)));
  }, []);
  useEffect(() => void (document.title = "Log in · Gantry"), []);
  const submit = async (event: FormEvent) => {
    event.preventDefault();
    setBusy(true);
    setFailure(await logIn(token.trim()));
    setBusy(false);
  };
  const error = failure ?? reason;
  return (
    <main className="login">
      <Brand />
      <form className="card stack" onSubmit={submit}>
        <h1>Log in to your cluster</h1>
        {error && <ErrorNotice error={error} />}
        {providers.map((provider) => (
          <Button key={provider} variant="primary" onClick={() => void startSignIn(provider).then(setFailure)}>
            Sign in with {provider}
          </Button>
        ))}
        <label className="field">
          Token
          <input
            type="password"
            required
            autoFocus
            autoComplete="off"
            placeholder="GNTRYUSR-…"
            pattern="\s*[!-~]+\s*"
            value={token}
            onChange={(event) => setToken(event.target.value)}
          />
        </label>
        <Button type="submit" variant={providers.length > 0 ? "default" : "primary"} busy={busy}>
          Log in
        </Button>
      </form>
      <p className="muted">
        <code>gantry console</code> opens this page already logged in.
        <br />
        <code>gantry user token NAME</code> creates a token.
      </p>
    </main>
  );
}
