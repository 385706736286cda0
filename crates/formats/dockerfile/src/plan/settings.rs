//! Instructions that only change the configuration.

use gantry_diagnostics::suggest::nearest;
use gantry_image_spec::HealthcheckConfig;
use gantry_model::signal;

use super::ports;
use super::resolve::{Outcome, Resolver};
use crate::ast::{Argument, CommandLine, Instruction, Kind, Pair, Word};
use crate::diagnostic::{Diagnostic, Rule, Span};
use crate::expand::Lexer;
use crate::history;
use crate::operation::Operation;

/// Words that suggest a variable holds a secret, followed by words that override that guess.
const SECRET_WORDS: &[&str] = &[
    "apikey",
    "auth",
    "credential",
    "credentials",
    "key",
    "password",
    "pword",
    "passwd",
    "secret",
    "token",
];
const HARMLESS_WORDS: &[&str] = &["public", "file", "version"];

impl Resolver<'_> {
    pub(super) fn setting(&mut self, instruction: &Instruction, kind: &Kind) -> Outcome {
        let history = match kind {
            Kind::Arg(arguments) => self.arg(arguments)?,
            Kind::Cmd(command) => self.cmd(instruction, command),
            Kind::Entrypoint(command) => self.entrypoint(instruction, command),
            Kind::Env(pairs) => self.env(instruction, pairs)?,
            Kind::Expose(ports) => self.expose(ports)?,
            Kind::HealthCheck(check) => self.healthcheck(instruction, check),
            Kind::Label(pairs) => self.label(instruction, pairs)?,
            Kind::Maintainer(name) => {
                self.config.author.clone_from(&name.text);
                format!("MAINTAINER {}", name.text)
            }
            Kind::OnBuild(trigger) => {
                self.config.on_build.push(trigger.expression.clone());
                return Ok((Operation::Config, None));
            }
            Kind::Shell(shell) => {
                self.config.shell.clone_from(shell);
                format!("SHELL {}", history::plain_list(shell))
            }
            Kind::StopSignal(word) => self.stop_signal(word)?,
            Kind::User(word) => {
                self.config.user = self.expand(word)?;
                format!("USER {}", self.config.user)
            }
            Kind::Volume(words) => self.volume(words)?,
            Kind::Add(_) | Kind::Copy(_) | Kind::From(_) | Kind::Run(_) | Kind::Workdir(_) => {
                return Ok((Operation::Config, None));
            }
        };
        Ok((Operation::Config, Some(history)))
    }

    /// Resolves `ARG`. Precedence: `--build-arg`, the default in the file, then the global argument of that name. As in
    /// BuildKit, it also overrides an earlier `ENV` of the same name.
    fn arg(&mut self, arguments: &[Argument]) -> Result<String, Diagnostic> {
        let mut shown = "ARG".to_string();
        for argument in arguments {
            let name = argument.name.text.as_str();
            self.check_secret("ARG", name, argument.name.span);
            let shared = &self.graph.shared;
            let value = match (shared.options.build_args.get(name), &argument.default) {
                (Some(value), _) => Some(value.clone()),
                (None, Some(default)) => Some(self.expand(default)?),
                (None, None) => shared.globals.values.get(name).map(ToString::to_string),
            };
            self.graph.budget().charge_search(self.name_count())?;
            self.graph.budget().charge_copy(&value)?;
            shown.push_str(&format!(" {name}"));
            if let Some(value) = &value {
                self.variables.set(name, value);
                shown.push_str(&format!("={value}"));
            }
            self.arguments.push((name.to_string(), value));
        }
        Ok(shown)
    }

    fn env(&mut self, instruction: &Instruction, pairs: &[Pair]) -> Result<String, Diagnostic> {
        let mut shown = "ENV".to_string();
        for (name, value) in self.pairs(instruction, pairs)? {
            self.graph.budget().charge_search(self.name_count())?;
            self.check_secret("ENV", &name, instruction.span);
            shown.push_str(&format!(" {name}={value}"));
            self.variables.set(&name, &value);
            self.config.set_variable(&name, &value);
            // Derived stages see the environment variable, not the argument that it overrides.
            let replaced = self.arguments.iter_mut().filter(|(argument, _)| *argument == name);
            replaced.for_each(|(_, value)| *value = None);
        }
        Ok(shown)
    }

    fn label(&mut self, instruction: &Instruction, pairs: &[Pair]) -> Result<String, Diagnostic> {
        let mut shown = "LABEL".to_string();
        for (name, value) in self.pairs(instruction, pairs)? {
            shown.push_str(&format!(" {name}={value}"));
            self.config.labels.insert(name, value);
        }
        Ok(shown)
    }

    /// Expands all pairs using the variables from before the instruction.
    fn pairs(&mut self, instruction: &Instruction, pairs: &[Pair]) -> Result<Vec<(String, String)>, Diagnostic> {
        let mut expanded = Vec::new();
        for pair in pairs {
            if pair.legacy {
                let name = &instruction.keyword.text;
                let message =
                    format!("\"{name} key=value\" should be used instead of legacy \"{name} key value\" format");
                self.lints.add(Rule::LegacyKeyValueFormat, instruction.span, message);
            }
            let key = self.expand(&pair.key)?;
            let value = self.expand(&pair.value)?;
            if key.is_empty() {
                return Err(Diagnostic::error(
                    pair.key.span,
                    format!("the name '{}' is empty", pair.key.text),
                ));
            }
            expanded.push((key, value));
        }
        Ok(expanded)
    }

    fn cmd(&mut self, instruction: &Instruction, command: &CommandLine) -> String {
        let previous = self.cmd_at.replace(instruction.span);
        self.report_repeated(instruction, previous);
        let args = self.command(instruction, command);
        let history = format!("CMD {}", history::quoted_list(&args));
        self.config.cmd = Some(args).filter(|args| !args.is_empty());
        history
    }

    /// Sets the entrypoint and clears an inherited `CMD`, which belonged to the base's entrypoint.
    fn entrypoint(&mut self, instruction: &Instruction, command: &CommandLine) -> String {
        let previous = self.entrypoint_at.replace(instruction.span);
        self.report_repeated(instruction, previous);
        let args = self.command(instruction, command);
        let history = format!("ENTRYPOINT {}", history::quoted_list(&args));
        self.config.entrypoint = Some(args).filter(|args| !args.is_empty());
        if self.cmd_at.is_none() {
            self.config.cmd = None;
        }
        history
    }

    fn command(&mut self, instruction: &Instruction, command: &CommandLine) -> Vec<String> {
        let line = match command {
            CommandLine::Exec(args) => return args.clone(),
            CommandLine::Shell(line) => line,
        };
        if self.config.shell.is_empty() {
            let name = &instruction.keyword.text;
            let message =
                format!("JSON arguments recommended for {name} to prevent unintended behavior related to OS signals");
            let looks_like_json = line.text.starts_with('[');
            let help = looks_like_json.then(|| {
                "this is not a valid JSON array, so it is passed to a shell: use double quotes and commas".to_string()
            });
            let warning = Diagnostic::warning(Rule::JSONArgsRecommended, instruction.span, message).help(help);
            self.lints.add_with_help(warning);
        }
        self.with_shell(line.text.clone())
    }

    fn expose(&mut self, words: &[Word]) -> Result<String, Diagnostic> {
        let mut all = Vec::new();
        for word in words {
            for text in self.expand_with(Lexer::new(self.escape()), word)?.words {
                let found = ports::parse(&text).map_err(|reason| {
                    let help = "use EXPOSE 8080, EXPOSE 53/udp or EXPOSE 8000-8010".to_string();
                    Diagnostic::error(word.span, reason.to_string()).help(help)
                })?;
                if found.odd_casing {
                    let message = format!("defined protocol '{text}' in EXPOSE instruction should be lowercase");
                    self.lints.add(Rule::ExposeProtoCasing, word.span, message);
                }
                if found.has_host {
                    let message = format!(
                        "EXPOSE instruction should not define an IP address or host-port mapping, found '{text}'"
                    );
                    self.lints.add(Rule::ExposeInvalidFormat, word.span, message);
                }
                self.graph.budget().charge_copy(&found.ports)?;
                all.extend(found.ports);
            }
        }
        self.config.exposed_ports.extend(all.iter().cloned());
        Ok(format!("EXPOSE {}", history::plain_list(&all)))
    }

    fn healthcheck(&mut self, instruction: &Instruction, check: &HealthcheckConfig) -> String {
        let previous = self.healthcheck_at.replace(instruction.span);
        self.report_repeated(instruction, previous);
        self.config.healthcheck = Some(check.clone());
        format!("HEALTHCHECK {}", history::health(check))
    }

    fn stop_signal(&mut self, word: &Word) -> Result<String, Diagnostic> {
        let signal = self.expand(word)?;
        if signal::number(&signal).is_none() {
            let help = signal_hint(&signal);
            return Err(Diagnostic::error(word.span, format!("invalid signal '{signal}'")).help(help));
        }
        let history = format!("STOPSIGNAL {signal}");
        self.config.stop_signal = signal;
        Ok(history)
    }

    fn volume(&mut self, words: &[Word]) -> Result<String, Diagnostic> {
        let mut volumes = Vec::new();
        for word in words {
            let path = self.expand(word)?;
            if path.is_empty() {
                return Err(Diagnostic::error(word.span, "volume path is empty"));
            }
            volumes.push(path);
        }
        let history = format!("VOLUME {}", history::plain_list(&volumes));
        self.config.volumes.extend(volumes);
        Ok(history)
    }

    /// Warns about a repeated instruction, pointing at the earlier one, which has no effect.
    fn report_repeated(&mut self, instruction: &Instruction, previous: Option<Span>) {
        let Some(span) = previous else { return };
        let message = format!(
            "multiple {} instructions should not be used in the same stage because only the last one will be used",
            instruction.keyword.text
        );
        self.lints.add(Rule::MultipleInstructionsDisallowed, span, message);
    }

    fn check_secret(&mut self, keyword: &str, name: &str, span: Span) {
        let lower = name.to_lowercase();
        let has = |words: &[&str]| lower.split('_').any(|word| words.contains(&word));
        if has(SECRET_WORDS) && !has(HARMLESS_WORDS) {
            let message = format!("do not use ARG or ENV instructions for sensitive data ({keyword} \"{name}\")");
            self.lints.add(Rule::SecretsUsedInArgOrEnv, span, message);
        }
    }
}

/// Returns a hint for an invalid signal.
fn signal_hint(text: &str) -> String {
    let upper = text.to_ascii_uppercase();
    match nearest(upper.strip_prefix("SIG").unwrap_or(&upper), signal::names()) {
        Some(name) => format!("did you mean 'SIG{name}'?"),
        None => format!(
            "use a name such as SIGTERM, or a number from 1 to {}",
            signal::NUMBER_MAX
        ),
    }
}
