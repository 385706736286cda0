// The navigation, the user and the theme switch. On a narrow screen it is a bar with a menu.

import { LogOut, Menu, Moon, Sun, X } from "lucide-react";
import { useEffect, useState } from "react";
import { Link, useLocation } from "wouter";
import { useScopes } from "@/api/access";
import { logOut, useUser } from "@/api/session";
import { Button } from "@/components/Button";
import { Brand } from "./Brand";
import { DESTINATIONS } from "./routes";
import { toggleTheme, useTheme } from "./theme";

/** The frame's side or top. */
export function Sidebar() {
  const [path] = useLocation();
  const [isOpen, setOpen] = useState(false);
  useEffect(() => setOpen(false), [path]);
  return (
    <header className="sidebar" data-open={isOpen} onKeyDown={({ key }) => key === "Escape" && setOpen(false)}>
      <div className="sidebar-top">
        <Link href="/">
          <Brand />
        </Link>
        <Button
          variant="ghost"
          icon={isOpen ? X : Menu}
          aria-label="Menu"
          aria-expanded={isOpen}
          onClick={() => setOpen(!isOpen)}
        />
      </div>
      <Navigation path={path} />
      <Account />
    </header>
  );
}

function Navigation({ path }: { path: string }) {
  const scopes = useScopes(DESTINATIONS.map(({ permission }) => permission));
  const offered = DESTINATIONS.filter((_, index) => scopes?.[index]?.everywhere || scopes?.[index]?.namespaces.length);
  const section = `/${path.split("/")[1]}`;
  return (
    <nav className="navigation" aria-label="Main" aria-busy={!scopes}>
      {[...new Set(offered.map(({ group }) => group))].map((group) => (
        <div key={group} role="group" aria-label={group || "Cluster"}>
          {group && <div className="navigation-group">{group}</div>}
          {offered
            .filter((destination) => destination.group === group)
            .map(({ href, label, icon: Icon }) => (
              <Link key={href} href={href} aria-current={href === section ? "page" : undefined}>
                <Icon aria-hidden />
                {label}
              </Link>
            ))}
        </div>
      ))}
    </nav>
  );
}

function Account() {
  const { user } = useUser();
  const isDark = useTheme() === "dark";
  return (
    <div className="account">
      <span className="avatar" aria-hidden>
        {[...user][0]}
      </span>
      <span className="truncate grow" title={user}>
        {user}
      </span>
      <Button
        small
        variant="ghost"
        icon={isDark ? Sun : Moon}
        aria-label={isDark ? "Use the light theme" : "Use the dark theme"}
        onClick={toggleTheme}
      />
      <Button small variant="ghost" icon={LogOut} aria-label="Log out" onClick={() => void logOut()} />
    </div>
  );
}
