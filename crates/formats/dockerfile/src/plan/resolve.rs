//! Resolves a stage's instructions to operations, expanding all variables.
//!
//! **Invariant:** an instruction sees variables as they were before it: `ENV A=1 B=$A` sets B to the previous value of
//! A.

use std::collections::BTreeSet;

use gantry_diagnostics::suggest::nearest;

use super::arguments::{Values, proxies};
use super::title::{Titles, describe, is_numbered};
use super::{Base, Graph, Inherited, ResolvedStage, Stage, StageId};
use crate::ast::{CommandLine, Instruction, Kind, RunArgs, Word};
use crate::budget::BudgetError;
use crate::config::{Config, PATH_DEFAULT};
use crate::diagnostic::{Diagnostic, Rule, Span};
use crate::expand::{Lexer, expand};
use crate::limits::{DIAGNOSTICS_MAX, INSTRUCTIONS_MAX};
use crate::lint::Lints;
use crate::operation::{CreateDir, History, Network, Operation, Run, Script, Security, Source, Step};
use crate::parse::{marker, parse_trigger};
use crate::paths::absolute;

/// Directory in which here-document scripts are mounted.
const SCRIPT_DIR: &str = "/dev/pipes";

/// Escape character of triggers stored in images, regardless of the original Dockerfile's directive.
const TRIGGER_ESCAPE: char = '\\';

/// State for resolving the instructions of one stage.
pub(super) struct Resolver<'g> {
    pub graph: &'g Graph,
    pub stage: &'g Stage,
    pub config: Config,
    /// Variables in scope: the image environment and build arguments.
    pub variables: Values,
    /// Declared arguments in order, with their values.
    pub arguments: Vec<(String, Option<String>)>,
    pub lints: Lints,
    pub has_workdir: bool,
    /// Locations of this stage's last `CMD`, `ENTRYPOINT` and `HEALTHCHECK`.
    pub cmd_at: Option<Span>,
    pub entrypoint_at: Option<Span>,
    pub healthcheck_at: Option<Span>,
    is_unknown: bool,
    titles: Titles,
    steps: Vec<Step>,
    needs: BTreeSet<StageId>,
}

/// An instruction's operation and its history text (`None` for no history entry).
pub(super) type Outcome = Result<(Operation, Option<String>), Diagnostic>;

impl Graph {
    /// Resolves a stage's operations, given the state inherited from its base.
    ///
    /// # Errors
    /// Returns all errors in the stage's instructions, in line order.
    ///
    /// # Panics
    /// Panics if the ID belongs to another graph.
    pub fn resolve(&self, id: StageId, inherited: &Inherited) -> Result<ResolvedStage, Vec<Diagnostic>> {
        let stage = self.stage(id);
        let text = &self.shared.dockerfile.stages[id.0 as usize];
        let replaced = matches!(stage.base, Base::Context { replaces: true, .. });
        self.charge_inherited(inherited)
            .map_err(|error| vec![Diagnostic::error(stage.span, error.to_string())])?;
        let mut config = inherited.config.clone();
        let triggers = std::mem::take(&mut config.on_build);
        let triggers = if replaced {
            Vec::new()
        } else {
            read_triggers(&triggers, stage.span)?
        };
        let own = if replaced { &[][..] } else { &text.instructions };
        let mut resolver = Resolver::new(self, stage, config, inherited);
        resolver.titles = self.titles(stage, triggers.iter().chain(own));
        let base_title = resolver.base_title();
        let mut errors = Vec::new();
        for (instruction, on_build) in triggers
            .iter()
            .map(|trigger| (trigger, true))
            .chain(own.iter().map(|instruction| (instruction, false)))
        {
            if let Err(error) = resolver.apply(instruction, on_build) {
                if let Err(exhausted) = self.budget().check() {
                    errors.push(Diagnostic::error(instruction.span, exhausted.to_string()));
                    break;
                }
                errors.push(error);
                if errors.len() >= DIAGNOSTICS_MAX {
                    break;
                }
            }
        }
        if !errors.is_empty() {
            errors.sort_by_key(|error| error.span);
            return Err(errors);
        }
        Ok(resolver.finish(base_title))
    }

    /// Charges for the two copies that a [`ResolvedStage`] keeps, and for collecting the variables.
    fn charge_inherited(&self, inherited: &Inherited) -> Result<(), BudgetError> {
        self.budget().charge_copy(&(inherited, &inherited.config))?;
        let names = inherited.config.env.len() + inherited.arguments.len();
        self.budget().charge_search(names * names / 2)
    }

    fn titles<'i>(&self, stage: &Stage, instructions: impl Iterator<Item = &'i Instruction>) -> Titles {
        let of_base = usize::from(!matches!(stage.base, Base::Scratch | Base::Stage(_)));
        let total = of_base
            + instructions
                .filter(|instruction| is_numbered(&instruction.kind))
                .count();
        let name = (self.stages.len() > 1).then_some(stage.name.as_str());
        Titles::new(name, total)
    }
}

fn read_triggers(triggers: &[String], span: Span) -> Result<Vec<Instruction>, Vec<Diagnostic>> {
    if triggers.len() > INSTRUCTIONS_MAX {
        let message = format!("the base image has more than {INSTRUCTIONS_MAX} ONBUILD triggers");
        return Err(vec![Diagnostic::error(span, message)]);
    }
    let read = |text: &String| {
        parse_trigger(text, TRIGGER_ESCAPE, span).map_err(|mut error| {
            error.message = format!("the base image's ONBUILD trigger '{text}': {}", error.message);
            vec![error]
        })
    };
    triggers.iter().map(read).collect()
}

impl<'g> Resolver<'g> {
    fn new(graph: &'g Graph, stage: &'g Stage, mut config: Config, inherited: &Inherited) -> Self {
        if config.variable("PATH").is_none() {
            config.set_variable("PATH", PATH_DEFAULT);
        }
        let mut variables = Values::default();
        for (name, value) in &config.env {
            variables.set(name, value);
        }
        for (name, value) in &inherited.arguments {
            if let Some(value) = value {
                variables.set(name, value);
            }
        }
        Self {
            graph,
            stage,
            config,
            variables,
            arguments: inherited.arguments.clone(),
            lints: Lints::new(graph.shared.dockerfile.directives.check.clone()),
            has_workdir: inherited.has_workdir,
            cmd_at: None,
            entrypoint_at: None,
            healthcheck_at: None,
            is_unknown: inherited.is_unknown,
            titles: Titles::new(None, 0),
            steps: Vec::new(),
            needs: BTreeSet::new(),
        }
    }

    fn base_title(&mut self) -> Option<String> {
        let base = match &self.stage.base {
            Base::Scratch | Base::Stage(_) => return None,
            Base::Image(image) => image.to_string(),
            Base::Context { name, .. } => name.clone(),
        };
        Some(self.titles.numbered(&format!("FROM {base}")))
    }

    fn apply(&mut self, instruction: &Instruction, on_build: bool) -> Result<(), Diagnostic> {
        self.lints.enter(&instruction.comments);
        let shown = describe(instruction, self.escape(), &self.variables, self.graph.budget());
        let (operation, history) = self.operation(instruction)?;
        self.needs.extend(operation.stages());
        let Some(created_by) = history else { return Ok(()) };
        let has_layer = operation != Operation::Config;
        let shown = if on_build { format!("ONBUILD {shown}") } else { shown };
        let title = if has_layer { self.titles.numbered(&shown) } else { shown };
        self.graph.budget().charge_copy(&(&title, &operation, &created_by))?;
        self.steps.push(Step {
            span: instruction.span,
            title,
            on_build,
            operation,
            history: History {
                created_by,
                empty_layer: !has_layer,
            },
        });
        Ok(())
    }

    fn operation(&mut self, instruction: &Instruction) -> Outcome {
        match &instruction.kind {
            Kind::Add(add) => self.add(instruction, add),
            Kind::Copy(copy) => self.copy(instruction, copy),
            Kind::Run(run) => self.run(instruction, run),
            Kind::Workdir(path) => self.workdir(path),
            Kind::From(_) => Ok((Operation::Config, None)),
            setting => self.setting(instruction, setting),
        }
    }

    fn run(&mut self, instruction: &Instruction, text: &RunArgs) -> Outcome {
        let mut script = None;
        let args = match &text.command {
            CommandLine::Exec(args) if args.is_empty() => {
                return Err(Diagnostic::error(instruction.span, "RUN [] has no command"));
            }
            CommandLine::Exec(args) => args.clone(),
            CommandLine::Shell(line) => {
                let (line, own) = with_heredocs(line, instruction);
                script = own;
                match &script {
                    // The script has a shebang line.
                    Some(script) => vec![script.path.clone()],
                    None => vec![line],
                }
            }
        };
        let is_shell = matches!(text.command, CommandLine::Shell(_));
        let args = if is_shell {
            self.with_shell(args.join(" "))
        } else {
            args
        };
        self.graph
            .budget()
            .charge_search(self.arguments.len() * self.name_count())?;
        // The search for proxies copies the name of each build argument.
        let name_bytes: usize = self.graph.shared.options.build_args.keys().map(String::len).sum();
        self.graph.budget().charge_bytes(name_bytes)?;
        let history = format!("RUN {}{} # buildkit", self.arguments_for_history(), args.join(" "));
        let run = Run {
            args,
            script,
            env: self.variables.pairs().to_vec(),
            proxy: proxies(&self.graph.shared.options.build_args),
            working_dir: self.working_dir().to_string(),
            user: self.config.user.clone(),
            mounts: self.mounts(&text.mounts)?,
            network: network(text.network.as_ref())?,
            security: security(text.security.as_ref())?,
            hostname: self.builder_argument("BUILDKIT_SANDBOX_HOSTNAME").map(str::to_string),
        };
        Ok((Operation::Run(Box::new(run)), Some(history)))
    }

    /// Returns a builder-specific build argument, if set and not empty.
    pub fn builder_argument(&self, name: &str) -> Option<&str> {
        let value = self.graph.shared.options.build_args.get(name)?;
        Some(value.as_str()).filter(|value| !value.is_empty())
    }

    /// Formats the arguments in scope as BuildKit prefixes them to the command: `|2 A=1 B=2 `.
    fn arguments_for_history(&self) -> String {
        let mut shown = Values::default();
        for (name, value) in &self.arguments {
            if self.variables.get(name).is_some() && shown.get(name).is_some() {
                continue;
            }
            let value = self.variables.get(name).or(value.as_deref()).unwrap_or_default();
            shown.set(name, value);
        }
        let pairs = shown.pairs();
        if pairs.is_empty() {
            return String::new();
        }
        let texts: Vec<String> = pairs.iter().map(|(name, value)| format!("{name}={value}")).collect();
        format!("|{} {} ", pairs.len(), texts.join(" "))
    }

    fn workdir(&mut self, word: &Word) -> Outcome {
        let path = self.expand(word)?;
        if !self.has_workdir && !path.starts_with('/') {
            let message = format!("relative workdir \"{path}\" can have unexpected results if the base image changes");
            self.lints.add(Rule::WorkdirRelativePath, word.span, message);
        }
        self.has_workdir = true;
        let path = absolute(&self.config.working_dir, &path);
        self.config.working_dir.clone_from(&path);
        let history = Some(format!("WORKDIR {path}"));
        if path == "/" {
            return Ok((Operation::Config, history));
        }
        let user = self.config.user.clone();
        Ok((Operation::CreateDir(CreateDir { path, user }), history))
    }

    /// Expands quotes and variables, and warns about undefined variables.
    pub fn expand(&mut self, word: &Word) -> Result<String, Diagnostic> {
        self.expand_with(Lexer::new(self.escape()), word)
            .map(|expansion| expansion.text)
    }

    pub fn expand_with(&mut self, lexer: Lexer, word: &Word) -> Result<crate::expand::Expansion, Diagnostic> {
        let expansion = expand(lexer, &word.text, &self.variables, self.graph.budget());
        let expansion = expansion.map_err(|error| Diagnostic::error(word.span, error.to_string()))?;
        for name in &expansion.unmatched {
            self.graph.budget().charge_suggestion(name, self.name_count())?;
            self.report_undefined(name, word.span);
        }
        Ok(expansion)
    }

    /// Warns about an undefined variable. If the base image was not looked up it may define any variable, so only
    /// likely typos are reported.
    fn report_undefined(&mut self, name: &str, span: Span) {
        if self.arguments.iter().any(|(argument, _)| argument == name) {
            return;
        }
        let arguments = self.arguments.iter().map(|(argument, _)| argument.as_str());
        let near = nearest(name, self.variables.names().chain(arguments));
        if self.is_unknown && near.is_none() {
            return;
        }
        let near = near.map(|near| format!(" (did you mean ${near}?)")).unwrap_or_default();
        let message = format!("usage of undefined variable '${name}'{near}");
        self.lints.add(Rule::UndefinedVar, span, message);
    }

    /// Resolves a `--from` name relative to this stage.
    pub fn source(&self, name: &str) -> Result<Source, Diagnostic> {
        self.graph
            .shared
            .source(name, self.stage.id.0 as usize, &self.graph.stages)
    }

    /// Returns the number of names that a search for a variable may compare.
    pub fn name_count(&self) -> usize {
        self.variables.pairs().len() + self.arguments.len()
    }

    pub fn escape(&self) -> char {
        self.graph.shared.dockerfile.directives.escape
    }

    pub fn working_dir(&self) -> &str {
        match self.config.working_dir.as_str() {
            "" => "/",
            path => path,
        }
    }

    pub fn with_shell(&self, line: String) -> Vec<String> {
        let mut args = self.config.shell_or_default();
        args.push(line);
        args
    }

    fn finish(mut self, base_title: Option<String>) -> ResolvedStage {
        let inherited = Inherited {
            config: self.config.clone(),
            arguments: self.arguments,
            has_workdir: self.has_workdir,
            is_unknown: self.is_unknown,
        };
        if self.stage.id == self.graph.target {
            let labels = &self.graph.shared.options.labels;
            self.config
                .labels
                .extend(labels.iter().map(|(key, value)| (key.clone(), value.clone())));
        }
        ResolvedStage {
            id: self.stage.id,
            base_title,
            steps: self.steps,
            config: self.config,
            needs: self.needs,
            inherited,
            warnings: self.lints.into_sorted(),
        }
    }
}

/// Returns the shell command line with its here-documents, or a script that replaces both.
fn with_heredocs(line: &Word, instruction: &Instruction) -> (String, Option<Script>) {
    let Some(first) = instruction.heredocs.first() else {
        return (line.text.clone(), None);
    };
    let is_only_heredoc = marker(&line.text).is_some_and(|marker| marker.name == first.name);
    if is_only_heredoc {
        let content = first.text();
        if content.starts_with("#!") {
            let path = format!("{SCRIPT_DIR}/{}", first.name);
            return (String::new(), Some(Script { path, content }));
        }
        return (content, None);
    }
    let documents = instruction.heredocs.iter();
    let documents: String = documents
        .map(|document| format!("\n{}{}", document.content, document.name))
        .collect();
    (format!("{}{documents}", line.text), None)
}

fn network(word: Option<&Word>) -> Result<Network, Diagnostic> {
    let Some(word) = word else { return Ok(Network::Default) };
    match word.text.as_str() {
        "default" | "" => Ok(Network::Default),
        "none" => Ok(Network::None),
        "host" => Ok(Network::Host),
        other => {
            let help = "use default, none or host".to_string();
            Err(Diagnostic::error(word.span, format!("invalid RUN network mode '{other}'")).help(help))
        }
    }
}

fn security(word: Option<&Word>) -> Result<Security, Diagnostic> {
    let Some(word) = word else { return Ok(Security::Sandbox) };
    match word.text.as_str() {
        "sandbox" | "" => Ok(Security::Sandbox),
        "insecure" => Ok(Security::Insecure),
        other => {
            let help = "use sandbox or insecure".to_string();
            Err(Diagnostic::error(word.span, format!("invalid RUN security mode '{other}'")).help(help))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_triggers_of_a_base_are_limited() {
        let triggers = vec!["USER a".to_string(); INSTRUCTIONS_MAX + 1];
        let errors = read_triggers(&triggers, Span::default()).expect_err("too many");
        assert!(errors[0].message.contains("ONBUILD triggers"), "{errors:?}");
    }
}
