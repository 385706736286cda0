//! Checks that [`LIST`] counts every place in which a daemon starts a program, connects, resolves an untrusted path, or converts bytes
//! to text with loss.
//!
//! It searches lines for the names of calls, so it cannot see that a plain `File::open` gets an untrusted path.

use std::collections::BTreeMap;

use crate::sources::Source;
use crate::writers::is_daemon_code;

/// The document with a table for each [`Section`]. The first cell of a row names files: `` `a.rs` ``, or `` `a.rs` (2) `` for two lines.
const LIST: &str = "docs/design/given-input.md";

/// A kind of call, and its table.
struct Section {
    heading: &'static str,
    calls: &'static [&'static str],
    /// A line with one of these is not counted.
    exempt: &'static [&'static str],
    /// The alternative to a new entry.
    remedy: &'static str,
}

const SECTIONS: [Section; 4] = [
    Section {
        heading: "Programs",
        calls: &["Command::new(", "execv(", "execve(", "execvp(", "posix_spawn"],
        exempt: &["clap::"],
        remedy: "run the program in a container",
    },
    Section {
        heading: "Connections",
        calls: &[
            "TcpStream::connect",
            "TcpSocket::new",
            "TcpSocket::from_std",
            "to_socket_addrs",
            "lookup_host(",
            "HttpConnector",
            "Dialer::unrestricted",
            "Dialer::restricted(",
            ".dialer()",
            ".dialer_for(",
            "Downloader::new(",
            "Fetcher::new(",
            "Repository::open",
        ],
        exempt: &[],
        remedy: "reuse a listed client",
    },
    Section {
        heading: "Paths",
        calls: &[
            "open_in_root(",
            "open_subpath(",
            "Resolve::",
            "Extractor::new(",
            "FsContext::",
        ],
        exempt: &[],
        remedy: "reuse a listed function",
    },
    Section {
        heading: "Lossy conversions",
        calls: &["_lossy(", "display().to_string()"],
        // The text of an error decides nothing.
        exempt: &["ApiError::", ".stderr"],
        remedy: "keep the bytes",
    },
];

/// Returns findings as `path: message`.
pub fn check(sources: &[Source]) -> Vec<String> {
    let Some(list) = sources.iter().find(|source| source.path == LIST) else {
        return vec![format!("{LIST}: is missing")];
    };
    let mut findings = Vec::new();
    for section in &SECTIONS {
        let Section { heading, remedy, .. } = section;
        let mut listed = section.listed(&list.text);
        for Source { path, text } in sources.iter().filter(|source| is_daemon_code(&source.path)) {
            let found = section.count(text);
            let permitted = listed.remove(path.as_str()).unwrap_or(0);
            if found != permitted {
                findings.push(format!(
                    "{path}: has {found} lines for '{heading}', but {LIST} lists {permitted}: {remedy}, or correct that table"
                ));
            }
        }
        let stale = listed.keys();
        findings.extend(stale.map(|path| format!("{LIST}: {path} is no source file of a daemon")));
    }
    findings
}

impl Section {
    fn count(&self, text: &str) -> usize {
        let code = text.lines().take_while(|line| !line.ends_with("mod tests {"));
        code.filter(|line| self.matches(line)).count()
    }

    fn matches(&self, line: &str) -> bool {
        let has_any = |words: &[&str]| words.iter().any(|word| line.contains(word));
        let is_code = !line.trim_start().starts_with("//") && !line.starts_with("use ");
        is_code && has_any(self.calls) && !has_any(self.exempt)
    }

    /// Returns the number of lines by path, summed over the rows in which no cell is empty.
    fn listed<'a>(&self, list: &'a str) -> BTreeMap<&'a str, usize> {
        let lines = list
            .lines()
            .skip_while(|line| line.strip_prefix("## ") != Some(self.heading));
        let mut listed = BTreeMap::new();
        for line in lines.skip(1).take_while(|line| !line.starts_with("## ")) {
            let cells: Vec<&str> = line.split('|').map(str::trim).collect();
            if let ["", files, reasons @ .., ""] = &cells[..]
                && !reasons.is_empty()
                && !reasons.contains(&"")
            {
                for (path, count) in files.split(", ").filter_map(parse_entry) {
                    *listed.entry(path).or_default() += count;
                }
            }
        }
        listed
    }
}

fn parse_entry(entry: &str) -> Option<(&str, usize)> {
    match entry.strip_prefix('`')?.split_once('`')? {
        (path, "") => Some((path, 1)),
        (path, count) => Some((path, count.strip_prefix(" (")?.strip_suffix(')')?.parse().ok()?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(list: &str, code: &str) -> usize {
        let source = |path: &str, text: &str| Source {
            path: path.to_string(),
            text: text.to_string(),
        };
        check(&[source(LIST, list), source("agent/src/lib.rs", code)]).len()
    }

    #[test]
    fn every_call_needs_an_explained_entry_in_its_own_table() {
        let list = "## Programs\n| `agent/src/lib.rs` (2) | ps | Admin | None |\n## Paths\n";
        let code = "Command::new(a)\nexecve(b)";
        assert_eq!(findings(list, code), 0);
        assert_eq!(findings(list, "Command::new(a)"), 1);
        assert_eq!(findings(&list.replace("None", ""), code), 1);
        assert_eq!(findings(&list.replace("Programs", "Connections"), code), 2);
        assert_eq!(findings(&list.replace("lib.rs", "gone.rs"), ""), 1);
        for call in ["TcpStream::connect(a)", "open_in_root(a)", "a.to_string_lossy()"] {
            assert_eq!(findings("", call), 1, "{call}");
            assert_eq!(findings("", &format!("mod tests {{\n{call}")), 0, "{call}");
        }
    }
}
