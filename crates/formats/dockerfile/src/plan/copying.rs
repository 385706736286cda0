//! Resolves `COPY` and `ADD` instructions.

use gantry_model::Digest;

use super::resolve::{Outcome, Resolver};
use crate::ast::{CopyArgs, Instruction, Word};
use crate::diagnostic::{Diagnostic, Rule};
use crate::expand::Lexer;
use crate::operation::{Add, AddSource, Chmod, Copy, GitSource, InlineFile, Operation, Source};
use crate::parse::marker;
use crate::paths::{absolute_keeping_slash, file_name, relative_to_root};
use crate::redact::redact_credentials;

/// File name for a download whose URL has none.
const UNNAMED: &str = "__unnamed__";

/// Expanded arguments common to `COPY` and `ADD`.
struct ExpandedCopy {
    sources: Vec<(Word, String)>,
    files: Vec<InlineFile>,
    /// The destination as shown in the history.
    destination_text: String,
    destination: String,
    chown: Option<String>,
    chmod: Option<Chmod>,
    exclude: Vec<String>,
    keyword: &'static str,
    /// `--chown=…`, `--chmod=…`, as the history shows them.
    flags: Vec<String>,
}

/// Source paths with their locations, and here-documents as inline files.
#[derive(Default)]
struct Sources {
    paths: Vec<(Word, String)>,
    files: Vec<InlineFile>,
}

impl Resolver<'_> {
    pub(super) fn copy(&mut self, instruction: &Instruction, text: &CopyArgs) -> Outcome {
        let expanded = self.expanded(instruction, text, "COPY")?;
        let from = match &text.from {
            Some(from) => self.source(&from.text).map_err(|error| error.at(from.span))?,
            None => Source::Context,
        };
        let mut sources = Vec::new();
        for (word, source) in &expanded.sources {
            let what = match GitSource::parse(source) {
                Some(_) => Some("a Git repository"),
                None if is_http(source) => Some("a URL"),
                None => None,
            };
            if let Some(what) = what {
                let help = format!("use ADD {}", redact_credentials(source));
                return Err(Diagnostic::error(word.span, format!("COPY source cannot be {what}")).help(help));
            }
            if from == Source::Context {
                self.check_ignored("copy", word, source);
            }
            sources.push(source_path(source, text.parents));
        }
        let history = expanded.history(text.parents);
        let copy = Copy {
            from,
            sources,
            files: expanded.files,
            destination: expanded.destination,
            chown: expanded.chown,
            chmod: expanded.chmod,
            link: text.link,
            parents: text.parents,
            exclude: expanded.exclude,
        };
        Ok((Operation::Copy(copy), Some(history)))
    }

    pub(super) fn add(&mut self, instruction: &Instruction, text: &CopyArgs) -> Outcome {
        let expanded = self.expanded(instruction, text, "ADD")?;
        let checksum = match &text.checksum {
            Some(word) => Some((word.clone(), self.expand(word)?)),
            None => None,
        };
        let mut sources = Vec::new();
        for (word, source) in &expanded.sources {
            sources.push(self.add_source(word, source, text, checksum.as_ref())?);
        }
        if let Some((word, _)) = &checksum {
            let remote = matches!(sources.as_slice(), [AddSource::Http { .. } | AddSource::Git(_)]);
            if !remote || !expanded.files.is_empty() {
                let message = "--checksum requires exactly one source, which must be a URL or a Git repository";
                return Err(Diagnostic::error(word.span, message));
            }
        }
        let history = expanded.history(false);
        let add = Add {
            sources,
            files: expanded.files,
            destination: expanded.destination,
            chown: expanded.chown,
            chmod: expanded.chmod,
            link: text.link,
            exclude: expanded.exclude,
            unpack: text.unpack,
        };
        Ok((Operation::Add(add), Some(history)))
    }

    fn add_source(
        &mut self,
        word: &Word,
        source: &str,
        text: &CopyArgs,
        checksum: Option<&(Word, String)>,
    ) -> Result<AddSource, Diagnostic> {
        if let Some(git) = GitSource::parse(source) {
            let mut git = git.map_err(|error| Diagnostic::error(word.span, error.to_string()))?;
            git.keep_git_dir = text.keep_git_dir.unwrap_or(git.keep_git_dir);
            if let Some((place, checksum)) = checksum {
                if git.checksum.as_ref().is_some_and(|own| own != checksum) {
                    return Err(Diagnostic::error(
                        place.span,
                        "--checksum conflicts with the checksum in the URL",
                    ));
                }
                self.graph.budget().charge_bytes(checksum.len())?;
                git.checksum = Some(checksum.clone());
            }
            return Ok(AddSource::Git(git));
        }
        if !is_http(source) {
            self.check_ignored("add", word, source);
            return Ok(AddSource::Path(relative_to_root(source)));
        }
        let checksum = match checksum {
            Some((place, checksum)) => {
                let digest: Result<Digest, _> = checksum.parse();
                Some(digest.map_err(|error| Diagnostic::error(place.span, error.to_string()))?)
            }
            None => None,
        };
        let path = source.split(['?', '#']).next().unwrap_or_default();
        let path = path
            .split_once("://")
            .and_then(|(_, rest)| rest.split_once('/'))
            .map(|(_, path)| path);
        let name = path.map(file_name).filter(|name| !name.is_empty()).unwrap_or(UNNAMED);
        Ok(AddSource::Http {
            url: source.to_string(),
            file_name: name.to_string(),
            checksum,
        })
    }

    fn expanded(
        &mut self,
        instruction: &Instruction,
        text: &CopyArgs,
        keyword: &'static str,
    ) -> Result<ExpandedCopy, Diagnostic> {
        let chown = text
            .chown
            .as_ref()
            .map(|word| self.expand(word))
            .transpose()?
            .filter(|owner| !owner.is_empty());
        let chmod_text = text
            .chmod
            .as_ref()
            .map(|word| self.expand(word))
            .transpose()?
            .filter(|mode| !mode.is_empty());
        let chmod = match (&text.chmod, &chmod_text) {
            (Some(word), Some(mode)) => Some(Chmod::parse(mode).ok_or_else(|| {
                let help = "use an octal mode up to 7777, or a symbolic mode such as u=rwX,go=rX".to_string();
                Diagnostic::error(word.span, format!("invalid mode '{mode}'")).help(help)
            })?),
            _ => None,
        };
        let flag = |name: &str, value: &Option<String>| value.as_ref().map(|value| format!("--{name}={value}"));
        let flags = [flag("chown", &chown), flag("chmod", &chmod_text)];
        let Sources { paths, files } = self.expanded_sources(instruction, text)?;
        let destination_text = self.expand(&text.destination)?;
        let exclude = text
            .exclude
            .iter()
            .map(|word| self.expand(word))
            .collect::<Result<_, _>>()?;
        Ok(ExpandedCopy {
            destination: absolute_keeping_slash(self.working_dir(), &destination_text),
            sources: paths,
            files,
            destination_text,
            chown,
            chmod,
            exclude,
            keyword,
            flags: flags.into_iter().flatten().collect(),
        })
    }

    fn expanded_sources(&mut self, instruction: &Instruction, text: &CopyArgs) -> Result<Sources, Diagnostic> {
        let mut sources = Sources::default();
        let mut documents = instruction.heredocs.iter();
        for word in &text.sources {
            let document = if marker(&word.text).is_some() {
                documents.next()
            } else {
                None
            };
            let Some(document) = document else {
                sources.paths.push((word.clone(), self.expand(word)?));
                continue;
            };
            let mut content = document.text();
            if document.expand {
                let whole = Word {
                    text: content,
                    span: document.span,
                };
                content = self.expand_with(Lexer::heredoc(), &whole)?.text;
            }
            sources.files.push(InlineFile {
                name: document.name.clone(),
                content,
            });
        }
        if sources.paths.iter().any(|(_, source)| source.is_empty()) {
            return Err(Diagnostic::error(
                instruction.span,
                "source is empty after variable expansion",
            ));
        }
        let many = sources.paths.len() + sources.files.len() > 1;
        let destination = &text.destination;
        if many && !destination.text.contains('$') && !is_dir(&destination.text) {
            let message = format!(
                "with multiple sources, the destination '{}' must be a directory and end with '/'",
                destination.text
            );
            return Err(Diagnostic::error(destination.span, message).help(format!("use {}/", destination.text)));
        }
        Ok(sources)
    }

    /// Warns if a source is excluded by `.dockerignore`. Skipped if there are exception rules, which cannot be
    /// evaluated without the files.
    fn check_ignored(&mut self, act: &str, word: &Word, source: &str) {
        let Some(rules) = &self.graph.shared.options.ignore else {
            return;
        };
        if rules.has_exceptions() || !rules.is_ignored(&relative_to_root(source)) {
            return;
        }
        let message = format!("attempting to {act} file \"{source}\" that is excluded by .dockerignore");
        self.lints.add(Rule::CopyIgnoredFile, word.span, message);
    }
}

impl ExpandedCopy {
    fn history(&self, parents: bool) -> String {
        let mut text = self.keyword.to_string();
        let parents = parents.then(|| "--parents".to_string());
        let sources = self.sources.iter().map(|(_, source)| redact_credentials(source));
        let files = self.files.iter().map(|file| format!("<<{}", file.name));
        for part in parents
            .into_iter()
            .chain(self.flags.iter().cloned())
            .chain(sources)
            .chain(files)
        {
            text.push(' ');
            text.push_str(&part);
        }
        format!("{text} {} # buildkit", self.destination_text)
    }
}

fn is_http(source: &str) -> bool {
    source.starts_with("http://") || source.starts_with("https://")
}

fn is_dir(path: &str) -> bool {
    path.ends_with('/') || path == "." || path == ".." || path.ends_with("/.") || path.ends_with("/..")
}

/// Normalizes a source path. With `--parents`, an inner `/./` is preserved, because the part before it is omitted from
/// the destination.
fn source_path(source: &str, parents: bool) -> String {
    match source.split_once("/./") {
        Some((before, kept)) if parents => format!("{}/./{}", relative_to_root(before), relative_to_root(kept)),
        _ => relative_to_root(source),
    }
}
