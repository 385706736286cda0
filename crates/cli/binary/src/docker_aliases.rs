//! Translates Docker-style command lines whose syntax differs from Gantry's.
//!
//! Here `--output` is the global output format and `-n` is the namespace. Docker's `-o FILE` and `-n LINES` are
//! distinguished from these by their value. Boolean flags may have a value (`--rm=true`).
//!
//! **Invariant:** syntax documented in Gantry's own help is never reinterpreted, except for `-n` with a number. Use
//! `--namespace` for a numeric namespace.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Args, CommandFactory, Error, FromArgMatches, ValueEnum};
use gantry_cli_library::Global;
use gantry_cli_library::output::Format;

use crate::args::Cli;
use crate::help;

/// Top-level Docker commands that are subcommands of `image` here.
const IMAGE_COMMANDS: [&str; 7] = ["pull", "push", "tag", "history", "load", "save", "import"];

/// Global and container options that take the next argument as their value.
const VALUE_OPTIONS: [&str; 8] = [
    "--node",
    "--context",
    "--server",
    "--namespace",
    "-n",
    "--output",
    "-o",
    "--format",
];

/// Options of `compose` itself that take the next argument as their value.
const COMPOSE_VALUE_OPTIONS: [&str; 10] = [
    "-f",
    "--file",
    "-p",
    "--project-name",
    "--project-directory",
    "--env-file",
    "--profile",
    "--ansi",
    "--parallel",
    "--progress",
];

/// Parses a command line.
///
/// # Errors
/// Returns clap's error for the final translation of the command line.
pub fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<Cli, Error> {
    let mut words = translate(arguments);
    if let Some(cli) = parse_fast(&words) {
        return Ok(cli);
    }
    let at = command_at(&words);
    let mut definition: fn() -> clap::Command = help::command;
    // clap's own `help` command takes no options.
    if text(words.get(at)) == "help" && matches!(text(words.get(at + 1)), "--all" | "-a") {
        words.splice(at..at + 2, ["-h".into()]);
        definition = help::complete_command;
    }
    loop {
        let matches = definition().try_get_matches_from(&words);
        match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
            Err(error) => match normalize_bool_flag(&words, &error) {
                Some(rewritten) => words = rewritten,
                None => return Err(help::suggest_equivalent(error, text(words.get(at)))),
            },
            parse => return parse,
        }
    }
}

/// Fast path that parses a valid command line using only the invoked subcommand. clap copies the global options into
/// every subcommand, which took as long as everything else combined.
fn parse_fast(words: &[OsString]) -> Option<Cli> {
    let mut all = Cli::command();
    let called = all.find_subcommand_mut(words.get(command_at(words))?)?;
    let called = std::mem::take(called);
    let single = Global::augment_args(clap::Command::new("gantry").args_override_self(true)).subcommand(called);
    let mut matches = single.try_get_matches_from(words).ok()?;
    Cli::from_arg_matches_mut(&mut matches).ok()
}

/// Returns whether the command is `run`, which exits with its container's exit code.
pub fn runs_container(arguments: impl IntoIterator<Item = OsString>) -> bool {
    let words: Vec<OsString> = arguments.into_iter().collect();
    let at = command_at(&words);
    let [first, second] = [at, at + 1].map(|index| text(words.get(index)));
    first == "run" || (first, second) == ("container", "run")
}

/// Rewrites the boolean flag that caused the error: `--rm=true` becomes `--rm`, and `--rm=false` is removed.
fn normalize_bool_flag(words: &[OsString], error: &Error) -> Option<Vec<OsString>> {
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.as_str(),
        _ => "",
    };
    let caused_error = |switch: &str, value: &str| match error.kind() {
        ErrorKind::TooManyValues => switch == context(ContextKind::InvalidArg),
        // For a short flag, clap treats `=` as another flag and does not report which flag it follows.
        ErrorKind::UnknownArgument => {
            let is_short = switch.starts_with('-') && !switch.starts_with("--");
            is_short && context(ContextKind::InvalidArg) == "-=" && matches!(value, "true" | "false")
        }
        _ => false,
    };
    let switch = |word: &OsString| {
        let (switch, value) = word.to_str()?.split_once('=')?;
        let is_on = match value {
            "true" | "1" | "t" => true,
            "false" | "0" | "f" => false,
            _ => return None,
        };
        caused_error(switch, value).then(|| (switch.to_string(), is_on))
    };
    let mut found = words.iter().enumerate();
    let (index, (switch, is_on)) = found.find_map(|(index, word)| Some((index, switch(word)?)))?;
    let mut words = words.to_vec();
    words.splice(index..=index, is_on.then(|| switch.into()));
    Some(words)
}

fn translate(arguments: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut words: Vec<OsString> = arguments.into_iter().collect();
    let at = command_at(&words);
    let command = |words: &[OsString]| [at, at + 1].map(|index| text(words.get(index)).to_string());
    let [first, second] = command(&words);
    match (first.as_str(), second.as_str()) {
        (first, _) if IMAGE_COMMANDS.contains(&first) => words.insert(at, "image".into()),
        // As in kubectl.
        ("cordon" | "uncordon" | "drain", _) => words.insert(at, "node".into()),
        ("builder", "prune") => {
            drop(words.splice(at..at + 2, ["image".into(), "prune".into(), "--build-cache".into()]))
        }
        ("container", "logs" | "exec") | ("image", "build") => drop(words.remove(at)),
        ("system", "events") => drop(words.remove(at)),
        ("info", _) => drop(words.splice(at..=at, ["cluster".into(), "status".into()])),
        ("version", _) => words[at] = "--version".into(),
        _ => {}
    }
    let [first, second] = command(&words);
    match (first.as_str(), second.as_str()) {
        ("build", _) => rewrite_option(&words, "-o", "--output", |value| {
            let export = match value {
                value if value.contains('=') => value.to_string(),
                "-" => "type=tar,dest=-".to_string(),
                dir => format!("type=local,dest={dir}"),
            };
            format!("--export={export}")
        }),
        ("image", "save") | ("export", _) | ("container", "export") => {
            rewrite_option(&words, "-o", "--output", |file| format!("--to={file}"))
        }
        ("container", "ls" | "ps") | ("ps", _) => rewrite_option(&words, "-n", "", |count| format!("--last={count}")),
        // clap cannot give the global `--server HOST:PORT` another meaning in one subcommand.
        ("node", "add") => {
            for word in words[at..].iter_mut().filter(|word| **word == "--server") {
                *word = "--with-server".into();
            }
            words
        }
        ("compose", _) => {
            let at = compose_command_at(&words, at);
            translate_compose(words, at)
        }
        ("top", _) => with_ps_options(words, at + 1),
        ("container", "top") => with_ps_options(words, at + 2),
        ("logs", _) => rewrite_option(&words, "-n", "", |lines| format!("--tail={lines}")),
        ("events", _) => rewrite_option(&words, "-f", "", |filter| format!("--filter={filter}")),
        ("volume", "create") => rewrite_option(&words, "-o", "", |option| format!("--opt={option}")),
        _ => words,
    }
}

/// Returns the index of the subcommand of the `compose` at `at`, which may follow the project's options.
fn compose_command_at(words: &[OsString], mut at: usize) -> usize {
    loop {
        at += 1;
        match text(words.get(at)) {
            word if VALUE_OPTIONS.contains(&word) || COMPOSE_VALUE_OPTIONS.contains(&word) => at += 1,
            word if word.starts_with('-') => {}
            _ => return at,
        }
    }
}

/// Translates the options of the `compose` subcommand at `at`.
fn translate_compose(mut words: Vec<OsString>, at: usize) -> Vec<OsString> {
    let own = words.split_off(at.min(words.len()));
    words.extend(match text(own.first()) {
        "build" => rewrite_option(&own, "-m", "", |bytes| format!("--memory={bytes}")),
        "logs" => {
            let mut own = rewrite_option(&own, "-n", "", |lines| format!("--tail={lines}"));
            if let Some(at) = own.windows(2).position(|pair| pair[0] == "-n" && pair[1] == "all") {
                own[at] = "--tail".into();
            }
            own
        }
        "config" => {
            let own = rewrite_option(&own, "-o", "--output", |path| format!("--output-file={path}"));
            rewrite_option(&own, "--format", "--format", |format| format!("--output={format}"))
        }
        "version" => {
            let format = |word: &OsString| text(Some(word)).replace("pretty", "table").into();
            own.iter().map(format).collect()
        }
        _ => own,
    });
    words
}

/// Inserts `--` before the options meant for `ps`, whose `-o` has a different meaning.
fn with_ps_options(mut words: Vec<OsString>, from: usize) -> Vec<OsString> {
    let at = argument_at(&words, from) + 1;
    let is_native = match text(words.get(at)) {
        "-o" => Format::from_str(text(words.get(at + 1)), true).is_ok(),
        next => next.is_empty() || next.starts_with("--") || next == "-h",
    };
    if !is_native {
        words.insert(at, "--".into());
    }
    words
}

/// Returns the index of the command, which may follow global options.
pub fn command_at(words: &[OsString]) -> usize {
    argument_at(words, 1)
}

/// Returns the index of the first non-option argument at or after `at`.
fn argument_at(words: &[OsString], mut at: usize) -> usize {
    loop {
        let word = text(words.get(at));
        match word.starts_with('-') {
            true if VALUE_OPTIONS.contains(&word) => at += 2,
            true => at += 1,
            false => return at,
        }
    }
}

fn text(word: Option<&OsString>) -> &str {
    word.and_then(|word| word.to_str()).unwrap_or_default()
}

/// Replaces a Docker option with its equivalent, unless the value is valid for Gantry's option of the same name.
fn rewrite_option(words: &[OsString], short: &str, long: &str, other: impl Fn(&str) -> String) -> Vec<OsString> {
    let is_native = |value: &str| match short {
        "-n" => value.parse::<u32>().is_err(),
        "--format" => false,
        // Here `-f` is a boolean flag, so the next argument may be unrelated.
        "-f" => value.starts_with('-') || !value.contains('='),
        _ => Format::from_str(value, true).is_ok(),
    };
    let mut translate: Vec<OsString> = Vec::new();
    let mut rest = words.iter().peekable();
    while let Some(word) = rest.next() {
        let text = word.to_str().unwrap_or_default();
        // Arguments after `--` are not options.
        if text == "--" {
            translate.push(word.clone());
            translate.extend(rest.cloned());
            break;
        }
        let joined = match text.strip_prefix(long).filter(|_| !long.is_empty()) {
            Some(value) => value.strip_prefix('='),
            None => text.strip_prefix(short).map(|value| value.trim_start_matches('=')),
        };
        let follows = text == short || (!long.is_empty() && text == long);
        let value = match joined.filter(|value| !value.is_empty()) {
            Some(value) => Some(value),
            None if follows => rest.peek().and_then(|next| next.to_str()),
            None => None,
        };
        match value.filter(|value| !is_native(value)) {
            Some(value) => {
                translate.push(other(value).into());
                if follows {
                    rest.next();
                }
            }
            None => translate.push(word.clone()),
        }
    }
    translate
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn docker_command_lines_are_translated() {
        for (docker, ours) in [
            ("node add a --server", "node add a --with-server"),
            ("--server s node add --server=t a", "--server s node add --server=t a"),
            ("build -o out .", "build --export=type=local,dest=out ."),
            ("build -o - .", "build --export=type=tar,dest=- ."),
            ("build --output=type=tar,dest=x .", "build --export=type=tar,dest=x ."),
            ("build --output type=tar,dest=x .", "build --export=type=tar,dest=x ."),
            ("build -otype=tar,dest=x .", "build --export=type=tar,dest=x ."),
            ("build -o json .", "build -o json ."),
            ("save -o x.tar web", "image save --to=x.tar web"),
            ("export --output x.tar web", "export --to=x.tar web"),
            ("logs -n 5 web", "logs --tail=5 web"),
            ("events -f type=image -f", "events --filter=type=image -f"),
            ("events -f --since=5m", "events -f --since=5m"),
            (
                "volume create -o type=nfs -o o=addr=files data",
                "volume create --opt=type=nfs --opt=o=addr=files data",
            ),
            ("container ls -n 3", "container ls --last=3"),
            ("ps -n 3", "ps --last=3"),
            ("ps -n shop", "ps -n shop"),
            ("info", "cluster status"),
            ("cordon h2", "node cordon h2"),
            ("logs -n shop web", "logs -n shop web"),
            ("top web -o pid,comm", "top web -- -o pid,comm"),
            ("top --node h2 web aux", "top --node h2 web -- aux"),
            ("top web -o json", "top web -o json"),
            ("tag a b", "image tag a b"),
            ("pull debian", "image pull debian"),
            ("builder prune -f", "image prune --build-cache -f"),
            ("container logs web", "logs web"),
            (
                "--context here -n shop save -o x.tar web",
                "--context here -n shop image save --to=x.tar web",
            ),
            ("run -n shop -o x web -o y", "run -n shop -o x web -o y"),
        ] {
            let words = translate(format!("gantry {docker}").split(' ').map(OsString::from));
            let words: Vec<&str> = words.iter().skip(1).filter_map(|word| word.to_str()).collect();
            assert_eq!(words.join(" "), ours);
        }
    }

    #[test]
    fn fast_path_parses_like_the_full_parser() {
        for line in [
            "ps web -n shop -o json",
            "--context here -n shop run -d --rm --name a --name b busybox sleep 5",
            "service scale web=3 --wait",
            "images --format {{.ID}}",
            "container ls -a",
        ] {
            let words: Vec<OsString> = format!("gantry {line}").split(' ').map(OsString::from).collect();
            let single = parse_fast(&words).expect(line);
            let full = Cli::try_parse_from(&words).expect(line);
            assert_eq!(format!("{single:?}"), format!("{full:?}"));
        }
        // These print help or an error, which requires the full parser.
        for line in [
            "--version",
            "run --help",
            "help run",
            "run --bad x",
            "rnu x",
            "ps --version",
        ] {
            let words: Vec<OsString> = format!("gantry {line}").split(' ').map(OsString::from).collect();
            assert!(parse_fast(&words).is_none(), "{line}");
        }
    }

    #[test]
    fn words_of_kubectl_and_swarm_work_or_lead_to_their_equivalent() {
        let parsed = |line: &str| parse(format!("gantry {line}").split(' ').map(OsString::from));
        for (other, own) in [
            ("node pause a", "node cordon a"),
            ("node activate a", "node uncordon a"),
            ("node list", "node ls"),
            ("node remove a", "node rm a"),
        ] {
            let [other, own] = [other, own].map(|line| format!("{:?}", parsed(line).expect(line)));
            assert_eq!(other, own);
        }
        for (line, expected) in [("describe pod web", "gantry explain"), ("help --all", "  kubeconfig ")] {
            let printed = parsed(line).expect_err(line).to_string();
            assert!(printed.contains(expected), "{printed}");
        }
    }

    #[test]
    fn run_is_detected_after_global_options() {
        let runs = |line: &str| runs_container(format!("gantry {line}").split(' ').map(OsString::from));
        assert!(
            ["run x", "--context here run --bad", "container run x", "-n a run"]
                .into_iter()
                .all(runs)
        );
        assert!(!["rm run", "--context run rm", "container ls"].into_iter().any(runs));
    }

    #[test]
    fn flags_accept_boolean_values_and_options_may_repeat() {
        let parses = |line: &str| parse(format!("gantry {line}").split(' ').map(OsString::from)).map(drop);
        for line in [
            "run --rm=true -d=false busybox true",
            "run --rm --rm --name one --name two -v a:/a -v b:/b busybox",
            "rm --force=1 web",
        ] {
            assert!(parses(line).is_ok(), "{line}: {:?}", parses(line));
        }
        assert!(parses("run --rm=maybe busybox").is_err());
        // An earlier option that does take a value keeps it.
        let line = "gantry run --sig-proxy=false --rm=true busybox".split(' ');
        let run = format!("{:?}", parse(line.map(OsString::from)).expect("a command"));
        assert!(
            run.contains("sig_proxy: Some(false)") && run.contains("rm: true"),
            "{run}"
        );
        // Arguments of the container's command are not rewritten.
        assert!(parses("run busybox program --switch=true").is_ok());
    }
}
