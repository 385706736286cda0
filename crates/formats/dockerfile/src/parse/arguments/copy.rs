//! `COPY` and `ADD`.

use super::Body;
use crate::ast::{CopyArgs, Word};
use crate::budget::Budget;
use crate::diagnostic::Diagnostic;
use crate::expand::{Lexer, NoVariables, expand};
use crate::parse::heredoc::{marker, markers};

pub(crate) fn read(body: &Body<'_>) -> Result<CopyArgs, Diagnostic> {
    let mut words = if body.heredocs.is_empty() {
        body.list()?
    } else {
        split_with_heredocs(body)
    };
    let keyword = body.keyword;
    let example = format!("use {keyword} SOURCE DESTINATION");
    let destination = match words.pop() {
        Some(destination) if !words.is_empty() => destination,
        Some(only) => {
            let message = format!("{keyword} {} has no destination", only.text);
            return Err(Diagnostic::error(body.span, message).help(example));
        }
        None => return Err(body.error(format!("{keyword} requires a source and a destination"), &example)),
    };
    if marker(&destination.text).is_some() {
        let help = "put the destination after the here-document delimiter".to_string();
        return Err(Diagnostic::error(destination.span, "a here-document cannot be the destination").help(help));
    }
    let flags = body.flags;
    Ok(CopyArgs {
        sources: words,
        destination,
        from: flags.value("from").filter(|from| !from.text.is_empty()),
        chown: flags.value("chown"),
        chmod: flags.value("chmod"),
        link: flags.boolean("link").unwrap_or(false),
        parents: flags.boolean("parents").unwrap_or(false),
        exclude: flags.values("exclude"),
        checksum: flags.value("checksum"),
        keep_git_dir: flags.boolean("keep-git-dir"),
        unpack: flags.boolean("unpack"),
    })
}

/// Splits the arguments into words, keeping `<<` together with its delimiter even if whitespace separates them.
fn split_with_heredocs(body: &Body<'_>) -> Vec<Word> {
    if markers(body.text())
        .iter()
        .all(|marker| !marker.word.contains([' ', '\t']))
    {
        return body.list().unwrap_or_default();
    }
    let lexer = Lexer {
        raw_quotes: true,
        raw_escapes: true,
        keep_unset: true,
        ..Lexer::new(body.escape)
    };
    let words = expand(lexer, body.text(), &NoVariables, &Budget::default()).map(|expansion| expansion.words);
    let span = body.line.span(body.range.clone());
    words
        .unwrap_or_default()
        .into_iter()
        .map(|text| Word { text, span })
        .collect()
}
