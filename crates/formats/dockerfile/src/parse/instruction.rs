//! Parses one instruction: keyword, flags, here-documents and arguments.

use std::ops::Range;

use gantry_diagnostics::suggest::did_you_mean;

use super::arguments::{self, Body};
use super::flags::Flags;
use super::heredoc;
use super::lines::{Lines, LogicalLine};
use super::words;
use crate::ast::{Heredoc, Instruction};
use crate::diagnostic::{Diagnostic, Span};

/// All instructions.
pub(crate) const KEYWORDS: &[&str] = &[
    "ADD",
    "ARG",
    "CMD",
    "COPY",
    "ENTRYPOINT",
    "ENV",
    "EXPOSE",
    "FROM",
    "HEALTHCHECK",
    "LABEL",
    "MAINTAINER",
    "ONBUILD",
    "RUN",
    "SHELL",
    "STOPSIGNAL",
    "USER",
    "VOLUME",
    "WORKDIR",
];

/// An instruction split into keyword, flags and unparsed arguments.
struct Head {
    /// In upper case.
    keyword: &'static str,
    keyword_range: Range<usize>,
    flags: Flags,
    rest: Range<usize>,
}

/// Reads an instruction from its line; here-documents are taken from `lines`.
pub(crate) fn read(line: &LogicalLine, lines: &mut Lines<'_>, escape: char) -> Result<Instruction, Diagnostic> {
    let within = words::trimmed(&line.text, 0..line.text.len());
    let head = head(line, within.clone())?;
    let markers = if accepts_heredocs(line, &head)? {
        heredoc::markers(&line.text)
    } else {
        Vec::new()
    };
    let has_heredocs = !markers.is_empty();
    let heredocs = heredoc::read(markers, line, lines)?;
    let mut instruction = build(line, within, head, &heredocs, escape)?;
    if has_heredocs {
        let end = lines.last_number();
        instruction.span.end_line = instruction.span.end_line.max(end);
    }
    Ok(instruction)
}

/// Splits keyword, flags and rest.
fn head(line: &LogicalLine, within: Range<usize>) -> Result<Head, Diagnostic> {
    let text = &line.text[within.clone()];
    let length = text.find(words::is_blank).unwrap_or(text.len());
    let keyword_range = within.start..within.start + length;
    let written = &line.text[keyword_range.clone()];
    let upper = written.to_ascii_uppercase();
    let Some(keyword) = KEYWORDS.iter().copied().find(|keyword| *keyword == upper) else {
        let shown: String = written.chars().take(40).collect();
        let error = Diagnostic::error(line.span(keyword_range), format!("unknown instruction '{shown}'"));
        return Err(error.help(did_you_mean(written, KEYWORDS.iter().copied())));
    };
    let (flags, rest) = if keyword == "ONBUILD" {
        (Vec::new(), words::trimmed(&line.text, keyword_range.end..within.end))
    } else {
        words::flags(&line.text, keyword_range.end..within.end)
    };
    Ok(Head {
        keyword,
        keyword_range,
        flags: Flags::check(keyword, flags, line)?,
        rest,
    })
}

/// Whether `<<WORD` starts a here-document. True for RUN, COPY and ADD not in JSON form, including as triggers.
fn accepts_heredocs(line: &LogicalLine, head: &Head) -> Result<bool, Diagnostic> {
    match head.keyword {
        "RUN" | "COPY" | "ADD" => {
            let json = arguments::json_array(&line.text[head.rest.clone()]);
            Ok(!matches!(json, arguments::Json::Strings(_)))
        }
        "ONBUILD" if !head.rest.is_empty() => {
            let inner = self::head(line, head.rest.clone())?;
            // Nested `ONBUILD` is rejected later; recursing into it could overflow the stack.
            Ok(inner.keyword != "ONBUILD" && accepts_heredocs(line, &inner)?)
        }
        _ => Ok(false),
    }
}

fn build(
    line: &LogicalLine,
    within: Range<usize>,
    head: Head,
    heredocs: &[Heredoc],
    escape: char,
) -> Result<Instruction, Diagnostic> {
    let span = line.span(within.clone());
    let kind = if head.keyword == "ONBUILD" {
        let inner = trigger_parts(line, &head, span)?;
        let instruction = build(line, head.rest.clone(), inner, heredocs, escape)?;
        arguments::trigger(line, head.rest, instruction)?
    } else {
        let body = Body {
            line,
            keyword: head.keyword,
            range: head.rest,
            span,
            flags: &head.flags,
            heredocs,
            escape,
        };
        arguments::kind(&body)?
    };
    Ok(Instruction {
        span,
        keyword: line.word(head.keyword_range),
        text: line.text[within].to_string(),
        comments: Vec::new(),
        heredocs: heredocs.to_vec(),
        kind,
    })
}

/// Splits the instruction inside an `ONBUILD`.
fn trigger_parts(line: &LogicalLine, head: &Head, span: Span) -> Result<Head, Diagnostic> {
    if head.rest.is_empty() {
        let help = "use ONBUILD RUN make".to_string();
        return Err(Diagnostic::error(span, "ONBUILD requires an instruction").help(help));
    }
    let inner = self::head(line, head.rest.clone())?;
    match inner.keyword {
        "ONBUILD" | "FROM" | "MAINTAINER" => {
            let message = format!("{} is not allowed as an ONBUILD trigger", inner.keyword);
            Err(Diagnostic::error(line.span(inner.keyword_range), message))
        }
        _ => Ok(inner),
    }
}
