//! Dockerfile syntax tree: instructions with source spans, before variable expansion.
//!
//! **Invariant:** every instruction is complete and has only known flags. Anything that depends on variables or other
//! stages is validated in [`plan`](crate::plan()).

use gantry_image_spec::HealthcheckConfig;

use crate::diagnostic::{Diagnostic, Span};

/// Source text with its span.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Word {
    /// Raw text, including quotes and variables.
    pub text: String,
    /// Source location.
    pub span: Span,
}

/// A parsed Dockerfile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dockerfile {
    /// Parser directives from the leading comments.
    pub directives: Directives,
    /// `ARG` before the first `FROM`.
    pub arguments: Vec<Instruction>,
    /// Build stages; never empty.
    pub stages: Vec<StageNode>,
    /// Warnings found during parsing, in line order. Excludes skipped rules.
    pub warnings: Vec<Diagnostic>,
}

/// Parser directives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Directives {
    /// `# syntax=`: the requested frontend. Reported but never fetched, since this crate is the frontend.
    pub syntax: Option<Word>,
    /// `` # escape=` ``.
    pub escape: char,
    /// `# check=`.
    pub check: CheckOptions,
}

/// Lint configuration: `# check=skip=…;error=true;experimental=…`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckOptions {
    /// Skip all rules.
    pub skip_all: bool,
    /// Rules to skip.
    pub skip: Vec<crate::Rule>,
    /// Treat warnings as errors.
    pub error: bool,
    /// Enable all experimental rules.
    pub experimental_all: bool,
    /// Experimental rules to enable.
    pub experimental: Vec<crate::Rule>,
}

/// A build stage: `FROM` and the instructions that follow it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StageNode {
    /// The `FROM` instruction.
    pub from: Instruction,
    /// Parsed arguments of `FROM`.
    pub base: From,
    /// Instructions after `FROM`.
    pub instructions: Vec<Instruction>,
}

/// One instruction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instruction {
    /// From the keyword to the last character, here-documents included.
    pub span: Span,
    /// The keyword as written.
    pub keyword: Word,
    /// The instruction as one trimmed line, with continuations joined and here-documents omitted.
    pub text: String,
    /// Comments on the lines just above, without `#`.
    pub comments: Vec<Word>,
    /// Bodies of `<<WORD`, in order.
    pub heredocs: Vec<Heredoc>,
    /// Instruction type and arguments.
    pub kind: Kind,
}

/// Instruction type and arguments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    /// `ADD`.
    Add(CopyArgs),
    /// `ARG`.
    Arg(Vec<Argument>),
    /// `CMD`.
    Cmd(CommandLine),
    /// `COPY`.
    Copy(CopyArgs),
    /// `ENTRYPOINT`.
    Entrypoint(CommandLine),
    /// `ENV`.
    Env(Vec<Pair>),
    /// `EXPOSE`.
    Expose(Vec<Word>),
    /// `FROM`.
    From(From),
    /// `HEALTHCHECK`.
    HealthCheck(HealthcheckConfig),
    /// `LABEL`.
    Label(Vec<Pair>),
    /// `MAINTAINER`.
    Maintainer(Word),
    /// `ONBUILD`.
    OnBuild(Trigger),
    /// `RUN`.
    Run(RunArgs),
    /// `SHELL`.
    Shell(Vec<String>),
    /// `STOPSIGNAL`.
    StopSignal(Word),
    /// `USER`.
    User(Word),
    /// `VOLUME`.
    Volume(Vec<Word>),
    /// `WORKDIR`.
    Workdir(Word),
}

/// `FROM [--platform=] BASE [AS NAME]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct From {
    /// Image, stage or `scratch`, with variables.
    pub base: Word,
    /// Name of the stage as written.
    pub name: Option<Word>,
    /// `AS` as written.
    pub as_keyword: Option<Word>,
    /// `--platform`, with variables.
    pub platform: Option<Word>,
}

/// A command in shell or exec form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommandLine {
    /// Shell form.
    Shell(Word),
    /// Exec form: `["program", "argument"]`.
    Exec(Vec<String>),
}

/// `RUN`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunArgs {
    /// The command to run.
    pub command: CommandLine,
    /// `--mount`, unexpanded.
    pub mounts: Vec<Word>,
    /// `--network`.
    pub network: Option<Word>,
    /// `--security`.
    pub security: Option<Word>,
}

/// `COPY` or `ADD`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopyArgs {
    /// Files, directories, patterns, URLs, or `<<WORD` for a here-document.
    pub sources: Vec<Word>,
    /// Destination path.
    pub destination: Word,
    /// `--from` (COPY).
    pub from: Option<Word>,
    /// `--chown`.
    pub chown: Option<Word>,
    /// `--chmod`.
    pub chmod: Option<Word>,
    /// `--link`.
    pub link: bool,
    /// `--parents` (COPY).
    pub parents: bool,
    /// `--exclude`, repeatable.
    pub exclude: Vec<Word>,
    /// `--checksum` (ADD).
    pub checksum: Option<Word>,
    /// `--keep-git-dir` (ADD).
    pub keep_git_dir: Option<bool>,
    /// `--unpack` (ADD).
    pub unpack: Option<bool>,
}

/// `NAME[=DEFAULT]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Argument {
    /// The name.
    pub name: Word,
    /// The default, with variables and quotes.
    pub default: Option<Word>,
}

/// `KEY=VALUE`, or the legacy form `KEY VALUE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pair {
    /// The key, with variables and quotes.
    pub key: Word,
    /// The value, with variables and quotes.
    pub value: Word,
    /// Uses the legacy space-separated form.
    pub legacy: bool,
}

/// `ONBUILD INSTRUCTION`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trigger {
    /// The instruction as stored in the image configuration, including here-documents.
    pub expression: String,
    /// The parsed instruction.
    pub instruction: Box<Instruction>,
}

/// A here-document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heredoc {
    /// The delimiter, which is also the file name for `COPY` and `ADD`.
    pub name: String,
    /// Raw content, including line endings and leading tabs.
    pub content: String,
    /// `<<-`: strip leading tabs.
    pub chomp: bool,
    /// Whether to expand variables (the delimiter was unquoted).
    pub expand: bool,
    /// Location of `<<WORD`.
    pub span: Span,
}

impl Heredoc {
    /// Returns the content, with leading tabs stripped for `<<-`.
    #[must_use]
    pub fn text(&self) -> String {
        if !self.chomp {
            return self.content.clone();
        }
        let lines = self.content.split_inclusive('\n');
        lines.map(|line| line.trim_start_matches('\t')).collect()
    }
}
