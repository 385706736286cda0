//! `--format`: renders each object with a Go `text/template`, as the Docker CLI does.
//!
//! A template can use two sets of field names: those of `-o json` in Go's naming style (`image_digest` is
//! `.ImageDigest`), and, for objects that Docker also has, Docker's own (`.Names`, `.State.Running`), so that existing
//! scripts keep working. In lists, column titles are also available unless the object has a field of the same name
//! (`.Replicas`).

use gotmpl::{MissingKey, Template, TemplateError, Value};
use serde_json::{Map, Value as Json, json};

use super::Table;
use super::escape::trust_colors;
use super::table::{camel, columns};

/// The prefix of a template whose output is aligned in columns with a header.
const TABLE: &str = "table ";

/// Fields that are maps with user-defined keys, which must not be renamed.
const USER_KEYED_FIELDS: [&str; 9] = [
    "labels",
    "attributes",
    "annotations",
    "environment",
    "networks",
    "members",
    "sysctls",
    "ulimits",
    "generic",
];

/// Why a template cannot be rendered.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants and their fields")]
pub enum FormatError {
    #[error("unknown field {key}; top-level fields are {}", known.join(", "))]
    UnknownField { key: String, known: Vec<String> },
    #[error(transparent)]
    Template(TemplateError),
}

/// The template given with `--format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FormatTemplate {
    text: &'static str,
}

impl FormatTemplate {
    /// Leaks the text, which is acceptable because a process has at most one template.
    pub fn new(text: String) -> Self {
        Self {
            text: Box::leak(trust_colors(&text).into_boxed_str()),
        }
    }

    /// Returns whether the template is `json`, which selects Docker's JSON format. `-o json` selects Gantry's.
    pub fn is_json(self) -> bool {
        self.text == "json"
    }

    fn text(self) -> &'static str {
        if self.is_json() { "{{json .}}" } else { self.text }
    }

    /// Renders each object on its own line.
    ///
    /// # Errors
    /// Fails if the template is invalid.
    pub fn objects<'a>(self, objects: impl Iterator<Item = &'a Json>) -> Result<String, FormatError> {
        let template = parse(&unescape(self.text()))?;
        objects.map(|object| Ok(execute(&template, object)? + "\n")).collect()
    }

    /// Renders the rows of lists of different kinds, in columns for `table …`. Lists that lack a field used by the
    /// template are omitted, and the number of omitted rows is returned too.
    ///
    /// # Errors
    /// See [`Self::objects`]. Fails only if the template fits none of the lists.
    pub fn lists(self, tables: &[&Table]) -> Result<(String, usize), FormatError> {
        let (heading, text) = match self.text().strip_prefix(TABLE) {
            Some(text) => (Some(titles(&unescape(text))), text),
            None => (None, self.text()),
        };
        let template = parse(&unescape(text))?;
        let mut lines = Vec::new();
        let mut omitted = 0;
        let mut fits = false;
        let mut last_error = None;
        for table in tables {
            let rows = self.row_data(table).map(|object| execute(&template, &object));
            match rows.collect::<Result<Vec<String>, FormatError>>() {
                Ok(rows) => {
                    fits = true;
                    lines.extend(rows);
                }
                Err(error) => {
                    omitted += table.rows.len();
                    last_error = Some(error);
                }
            }
        }
        if !fits && let Some(error) = last_error {
            return Err(error);
        }
        let text = match heading {
            None => lines.iter().map(|line| format!("{line}\n")).collect(),
            Some(heading) => {
                let lines = std::iter::once(&heading).chain(&lines);
                columns(lines.map(|line| line.split('\t').map(str::to_string).collect()))
            }
        };
        Ok((text, omitted))
    }

    /// Returns the template data for each row of a table.
    fn row_data(self, table: &Table) -> impl Iterator<Item = Json> {
        table.rows.iter().map(move |row| {
            if self.is_json() && row.docker.is_object() {
                return row.docker.clone();
            }
            let mut object = table.cells_by_title(row);
            if let (Json::Object(object), Json::Object(named)) = (&mut object, template_data(&row.json, &row.docker)) {
                object.extend(named);
            }
            object
        })
    }
}

/// Returns the template data for an object: its own fields merged with Docker's.
pub fn template_data(own: &Json, docker: &Json) -> Json {
    let mut template_data = with_go_names(own);
    if let (Json::Object(template_data), Json::Object(docker)) = (&mut template_data, docker) {
        template_data.extend(docker.clone());
    }
    template_data
}

/// Converts field names to Go's naming style, leaving names that already use it unchanged.
fn with_go_names(own: &Json) -> Json {
    match own {
        Json::Object(fields) => fields
            .iter()
            .map(|(name, field)| match field {
                // The keys of this map are user-defined.
                Json::Object(entries) if USER_KEYED_FIELDS.contains(&name.to_ascii_lowercase().as_str()) => {
                    let entries = entries.iter().map(|(key, value)| (key.clone(), with_go_names(value)));
                    (camel(name), entries.collect())
                }
                _ => (camel(name), with_go_names(field)),
            })
            .collect(),
        Json::Array(items) => items.iter().map(with_go_names).collect(),
        other => other.clone(),
    }
}

fn parse(text: &str) -> Result<Template, FormatError> {
    // `.Label` is a method in Docker, and an equivalent function here.
    let text = text.replace(".Label \"", "label . \"");
    functions(Template::new("format").missing_key(MissingKey::Error))
        .parse(&text)
        .map_err(FormatError::Template)
}

fn execute(template: &Template, object: &Json) -> Result<String, FormatError> {
    let render = |object: &Json| {
        let data = gotmpl::to_value(object)?;
        template.execute_to_string(&data)
    };
    let mut rendered = render(object);
    let mut filled = object.clone();
    // A missing label is not an error, unlike a missing field.
    while let Err(TemplateError::MissingKey { key }) = &rendered {
        if !fill_missing_key(&mut filled, key, false) {
            break;
        }
        rendered = render(&filled);
    }
    rendered.map_err(|error| match (error, object) {
        (TemplateError::MissingKey { key }, Json::Object(fields)) => {
            let known = fields.keys().cloned().collect();
            FormatError::UnknownField { key, known }
        }
        (error, _) => FormatError::Template(error),
    })
}

/// Adds `key` with Go's `<no value>` to every user-defined map that lacks it. Returns whether any map was changed.
fn fill_missing_key(json: &mut Json, key: &str, is_user_keyed: bool) -> bool {
    match json {
        Json::Object(fields) => {
            let mut has_filled = is_user_keyed && !fields.contains_key(key);
            if has_filled {
                fields.insert(key.to_string(), "<no value>".into());
            }
            for (name, field) in fields {
                let is_user_keyed = USER_KEYED_FIELDS.contains(&name.to_ascii_lowercase().as_str());
                has_filled |= fill_missing_key(field, key, is_user_keyed);
            }
            has_filled
        }
        Json::Array(items) => {
            let filled = items.iter_mut().map(|item| fill_missing_key(item, key, false));
            filled.fold(false, |any, is_filled| any | is_filled)
        }
        Json::Null | Json::Bool(_) | Json::Number(_) | Json::String(_) => false,
    }
}

/// Registers the template functions that Docker adds to Go's.
fn functions(template: Template) -> Template {
    let text = |arguments: &[Value], index: usize| arguments.get(index).map(ToString::to_string).unwrap_or_default();
    let number = |arguments: &[Value], index: usize| {
        let number = arguments.get(index).and_then(Value::as_int);
        number
            .and_then(|number| usize::try_from(number).ok())
            .unwrap_or_default()
    };
    let string = |text: String| Ok(Value::String(text.into()));
    template
        .func("json", move |arguments| {
            string(arguments.first().map_or(Json::Null, json_of).to_string())
        })
        .func("upper", move |arguments| string(text(arguments, 0).to_uppercase()))
        .func("lower", move |arguments| string(text(arguments, 0).to_lowercase()))
        .func("title", move |arguments| {
            let text = text(arguments, 0);
            let first = text.chars().next().map(|first| first.to_uppercase().to_string());
            let rest: String = text.chars().skip(1).collect();
            string(first.unwrap_or_default() + &rest)
        })
        .func("split", move |arguments| {
            let by = text(arguments, 1);
            let text = text(arguments, 0);
            let parts = text.split(&by).map(|part| Value::String(part.into()));
            Ok(Value::List(parts.collect()))
        })
        .func("join", move |arguments| {
            let by = text(arguments, 1);
            let parts: Vec<String> = match arguments.first() {
                Some(Value::List(parts)) => parts.iter().map(ToString::to_string).collect(),
                other => other.map(ToString::to_string).into_iter().collect(),
            };
            string(parts.join(&by))
        })
        .func("truncate", move |arguments| {
            string(text(arguments, 0).chars().take(number(arguments, 1)).collect())
        })
        .func("pad", move |arguments| {
            let before = number(arguments, 1);
            let after = number(arguments, 2);
            string(" ".repeat(before) + &text(arguments, 0) + &" ".repeat(after))
        })
        .func("label", move |arguments| {
            let labels = arguments
                .first()
                .and_then(|object| object.field("Labels"))
                .map(ToString::to_string);
            let labels = labels.unwrap_or_default();
            let requested = text(arguments, 1);
            let found = labels.split(',').filter_map(|label| label.split_once('='));
            let mut found = found
                .filter(|(name, _)| *name == requested)
                .map(|(_, value)| value.to_string());
            string(found.next_back().unwrap_or_default())
        })
}

fn json_of(value: &Value) -> Json {
    match value {
        Value::Nil | Value::Function(_) => Json::Null,
        Value::Bool(value) => json!(value),
        Value::Int(value) => json!(value),
        Value::Uint(value) => json!(value),
        Value::Float(value) => json!(value),
        Value::String(value) => json!(value.as_ref()),
        Value::List(items) => items.iter().map(json_of).collect(),
        Value::Map(fields) => {
            let fields = fields.iter().map(|(name, field)| (name.to_string(), json_of(field)));
            Json::Object(fields.collect::<Map<_, _>>())
        }
    }
}

/// Expands `\t` and `\n` as typed in a single-quoted shell argument. Escapes inside actions are left to the template
/// engine.
fn unescape(text: &str) -> String {
    let mut parts = text.split("{{");
    let mut unescaped = expand_escapes(parts.next().unwrap_or_default());
    for part in parts {
        let (action, after) = part
            .split_once("}}")
            .map_or((part, None), |(action, after)| (action, Some(after)));
        unescaped.push_str("{{");
        unescaped.push_str(action);
        if let Some(after) = after {
            unescaped.push_str("}}");
            unescaped.push_str(&expand_escapes(after));
        }
    }
    unescaped
}

fn expand_escapes(text: &str) -> String {
    text.replace("\\t", "\t").replace("\\n", "\n")
}

/// Returns the header line: the last field that each column refers to, such as `RUNNING FOR`.
fn titles(text: &str) -> String {
    let names = |column: &str| {
        let fields = column.split('.').skip(1);
        let names = fields.filter_map(|field| field.split(|letter: char| !letter.is_ascii_alphanumeric()).next());
        names.filter(|name| !name.is_empty()).last().map(words)
    };
    let titles = text.split('\t').map(|column| names(column).unwrap_or_default());
    titles.collect::<Vec<_>>().join("\t")
}

/// Converts `RunningFor` to `RUNNING FOR`.
fn words(name: &str) -> String {
    let mut words = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && words.ends_with(|last: char| last.is_ascii_lowercase()) {
            words.push(' ');
        }
        words.push(letter);
    }
    words.to_uppercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &str) -> Result<String, String> {
        let mut table = Table::new(&["NAME"]);
        for (id, name) in [("c1", "web"), ("c2", "worker")] {
            let own = json!({"id": id, "name": name, "created_at": 5, "state": {"exit_code": 0}, "tags": ["x", "y"]});
            table.push(name, [name], own);
            table.add_docker(json!({"Names": name, "RunningFor": "2m", "Labels": "a.b=1,c=2"}));
        }
        FormatTemplate::new(text.to_string())
            .lists(&[&table])
            .map(|(text, _)| text)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn templates_accept_native_and_docker_field_names() {
        for (text, expected) in [
            ("{{.ID}} {{.State.ExitCode}}", "c1 0\nc2 0\n"),
            (r"{{.Names}}\t{{.CreatedAt}}", "web\t5\nworker\t5\n"),
            ("{{upper .Name}} {{join .Tags \"-\"}}", "WEB x-y\nWORKER x-y\n"),
            ("{{.Label \"a.b\"}}{{if eq .ID \"c1\"}}!{{end}}", "1!\n1\n"),
            ("{{json .Tags}}", "[\"x\",\"y\"]\n[\"x\",\"y\"]\n"),
            (
                r"table {{.ID}}\t{{truncate .Names 3}}\t{{.RunningFor}}",
                "ID   NAMES   RUNNING FOR\nc1   web     2m\nc2   wor     2m\n",
            ),
        ] {
            assert_eq!(list(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn one_template_renders_lists_of_different_kinds() {
        let mut replicas = Table::new(&["NAME"]);
        replicas.push("shop/web.1", ["shop/web.1"], json!({"revision": 2}));
        let mut containers = Table::new(&["NAME"]);
        containers.push("hand", ["hand"], json!({"image": "busybox"}));
        let shown = |text: &str| FormatTemplate::new(text.to_string()).lists(&[&replicas, &containers]);
        for (text, expected, omitted) in [
            ("{{.Name}}", "shop/web.1\nhand\n", 0),
            ("{{.Image}}", "busybox\n", 1),
            (
                r"table {{.Name}}\t{{.Revision}}",
                "NAME         REVISION\nshop/web.1   2\n",
                1,
            ),
        ] {
            assert_eq!(shown(text).unwrap(), (expected.to_string(), omitted), "{text}");
        }
        assert!(shown("{{.Revision}} {{.Image}}").is_err(), "no list has both");
        let empty = Table::new(&["NAME"]);
        let shown = FormatTemplate::new("{{.Revision}}".to_string()).lists(&[&empty, &containers]);
        assert_eq!(
            shown.unwrap(),
            (String::new(), 1),
            "an empty list may match the template"
        );
    }

    #[test]
    fn user_defined_keys_are_not_renamed() {
        let own = json!({"image_digest": "x", "Labels": {"tier": "a"}, "spec": {"environment": {"path": "/"}}});
        let expected = json!({"ImageDigest": "x", "Labels": {"tier": "a"}, "Spec": {"Environment": {"path": "/"}}});
        assert_eq!(template_data(&own, &Json::Null), expected);
        let shown = |text: &str| FormatTemplate::new(text.to_string()).objects(std::iter::once(&expected));
        assert_eq!(shown("{{.Labels.tier}} {{.Labels.other}}").unwrap(), "a <no value>\n");
        assert!(shown("{{.Labels.other}} {{.Other}}").is_err());
    }

    #[test]
    fn template_errors_are_reported() {
        let unknown = list("{{.Nmae}}").expect_err("no such field");
        assert!(
            unknown.contains("unknown field Nmae") && unknown.contains("Names, RunningFor"),
            "{unknown}"
        );
        assert!(list("{{.Name").is_err());
    }
}
