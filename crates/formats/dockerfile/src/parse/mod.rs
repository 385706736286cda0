//! Dockerfile parser.
//!
//! **Invariant:** all errors are reported; parsing continues after an invalid instruction.

mod arguments;
mod directives;
mod flags;
mod heredoc;
mod instruction;
mod lines;
mod names;
mod words;

use crate::ast::{Dockerfile, Instruction, Kind, StageNode, Word};
use crate::diagnostic::{Diagnostic, Span};
use crate::limits::{DIAGNOSTICS_MAX, INSTRUCTIONS_MAX, STAGES_MAX, TEXT_BYTES_MAX};
use crate::lint::Lints;
use directives::DirectiveReader;
use lines::{Lines, LogicalLine};

pub(crate) use heredoc::marker;

/// Parses a Dockerfile.
///
/// # Errors
/// Returns all syntax errors, in line order.
pub fn parse(text: &str) -> Result<Dockerfile, Vec<Diagnostic>> {
    if text.len() > TEXT_BYTES_MAX {
        let message = format!("the Dockerfile is longer than {TEXT_BYTES_MAX} bytes");
        return Err(vec![Diagnostic::error(None, message)]);
    }
    let mut lines = Lines::new(text);
    let mut errors = Vec::new();
    let directives = DirectiveReader::read(&mut lines, &mut errors);
    let mut reader = Reader {
        lints: Lints::new(directives.check.clone()),
        escape: directives.escape,
        errors,
        instructions: Vec::new(),
    };
    reader.read_all(&mut lines);
    let Reader {
        mut lints,
        mut errors,
        instructions,
        ..
    } = reader;
    let mut dockerfile = group_into_stages(instructions, &mut errors);
    errors.sort_by_key(|error| error.span);
    if !errors.is_empty() {
        return Err(errors);
    }
    names::check(&dockerfile, &mut lints);
    dockerfile.directives = directives;
    dockerfile.warnings = lints.into_sorted();
    Ok(dockerfile)
}

/// Parses an `ONBUILD` trigger stored in an image. All source locations are set to `span`.
pub(crate) fn parse_trigger(expression: &str, escape: char, span: Span) -> Result<Instruction, Diagnostic> {
    let mut lines = Lines::new(expression);
    let joined = lines::join(&mut lines, escape);
    let Some(joined) = joined else {
        return Err(Diagnostic::error(span, "the base image has an empty ONBUILD trigger"));
    };
    let line = LogicalLine::fixed(joined.line.text, span);
    let instruction = instruction::read(&line, &mut lines, escape)?;
    if lines.take().is_some_and(|(rest, _)| !rest.trim().is_empty()) {
        let message = format!("the base image's ONBUILD trigger '{expression}' is more than one instruction");
        return Err(Diagnostic::error(span, message));
    }
    Ok(instruction)
}

struct Reader {
    lints: Lints,
    escape: char,
    errors: Vec<Diagnostic>,
    instructions: Vec<Instruction>,
}

impl Reader {
    fn read_all(&mut self, lines: &mut Lines<'_>) {
        let mut comments: Vec<Word> = Vec::new();
        while let Some((physical, number)) = lines.peek() {
            let plain = lines::trim_line_ending(physical).trim();
            if plain.is_empty() {
                comments.clear();
                lines.take();
            } else if plain.starts_with('#') {
                lines.take();
                comment(&mut comments, lines::trim_line_ending(physical), number);
            } else {
                self.read_one(lines, std::mem::take(&mut comments));
            }
            if let Some(surplus) = self.instructions.get(INSTRUCTIONS_MAX) {
                let message = format!("more than {INSTRUCTIONS_MAX} instructions");
                self.errors.push(Diagnostic::error(surplus.span, message));
                return;
            }
            if self.errors.len() >= DIAGNOSTICS_MAX {
                return;
            }
        }
    }

    fn read_one(&mut self, lines: &mut Lines<'_>, comments: Vec<Word>) {
        let Some(joined) = lines::join(lines, self.escape) else {
            return;
        };
        self.lints.enter(&comments);
        if let Some(line) = joined.empty_inside {
            let span = lines::span_at("", 0, "", line);
            self.lints
                .add(crate::Rule::NoEmptyContinuation, span, "empty continuation line");
        }
        match instruction::read(&joined.line, lines, self.escape) {
            Ok(mut instruction) => {
                instruction.comments = comments;
                self.instructions.push(instruction);
            }
            Err(error) => self.errors.push(error),
        }
    }
}

/// Records a comment. An empty comment discards the preceding ones.
fn comment(comments: &mut Vec<Word>, line: &str, number: u32) {
    let text = line.trim_start().trim_start_matches('#').trim();
    if text.is_empty() {
        comments.clear();
        return;
    }
    comments.push(Word {
        text: text.to_string(),
        span: lines::span_at(line, line.find(text).unwrap_or(0), text, number),
    });
}

/// Groups instructions into global arguments and stages.
fn group_into_stages(instructions: Vec<Instruction>, errors: &mut Vec<Diagnostic>) -> Dockerfile {
    let mut dockerfile = Dockerfile {
        directives: crate::ast::Directives::default(),
        arguments: Vec::new(),
        stages: Vec::new(),
        warnings: Vec::new(),
    };
    if instructions.is_empty() && errors.is_empty() {
        errors.push(
            Diagnostic::error(None, "the Dockerfile has no instructions").help("begin with FROM IMAGE".to_string()),
        );
        return dockerfile;
    }
    let mut misplaced = false;
    for instruction in instructions {
        let kind = instruction.kind.clone();
        match (kind, dockerfile.stages.last_mut()) {
            (Kind::From(base), _) => dockerfile.stages.push(StageNode {
                from: instruction,
                base,
                instructions: Vec::new(),
            }),
            (_, Some(stage)) => stage.instructions.push(instruction),
            (Kind::Arg(_), None) => dockerfile.arguments.push(instruction),
            (_, None) if misplaced => {}
            (_, None) => {
                misplaced = true;
                let message = format!("{} is not allowed before the first FROM", instruction.keyword.text);
                let help = "begin with FROM IMAGE; only ARG may come before it".to_string();
                errors.push(Diagnostic::error(instruction.span, message).help(help));
            }
        }
    }
    if dockerfile.stages.is_empty() && errors.is_empty() {
        let last = dockerfile.arguments.last().map(|argument| argument.span);
        errors.push(
            Diagnostic::error(last, "the Dockerfile has no FROM").help("begin a stage with FROM IMAGE".to_string()),
        );
    }
    if let Some(stage) = dockerfile.stages.get(STAGES_MAX) {
        errors.push(Diagnostic::error(
            stage.from.span,
            format!("more than {STAGES_MAX} stages"),
        ));
    }
    dockerfile
}
