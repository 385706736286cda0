//! Reads the types of the API from the Go source of Kubernetes. Struct tags, pointers and enums appear in no published schema.
//!
//! This is no parser of Go. It relies on the layout that `gofmt` gives a declaration.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

/// The directories below `staging/src/k8s.io` that have the packages.
const MODULES: [&str; 4] = [
    "api",
    "apiextensions-apiserver/pkg/apis",
    "apimachinery/pkg/apis",
    "kube-aggregator/pkg/apis",
];

/// Structs with an encoding of their own, which the table lists by their short names.
const LEAVES: &str = "Time MicroTime Duration Quantity IntOrString RawExtension FieldsV1 JSON JSONSchemaPropsOrArray \
    JSONSchemaPropsOrBool JSONSchemaPropsOrStringArray";

/// What precedes the name in a type of the table.
const WRAPPERS: [char; 5] = ['*', '[', ']', '{', '}'];

/// The declarations of all packages. A name has the last two components of its package, such as `core.v1.Pod`.
#[derive(Default)]
pub(crate) struct Types {
    pub(crate) structs: BTreeMap<String, Vec<Field>>,
    /// What the other types stand for.
    underlying: BTreeMap<String, String>,
    enums: BTreeSet<String>,
    constants: BTreeMap<String, Constant>,
}

/// A constant whose type is named.
struct Constant {
    owner: String,
    /// A text, or the name of another constant.
    value: String,
}

/// A field of a struct.
pub(crate) struct Field {
    tags: String,
    pub(crate) declared_type: String,
}

/// A type without the names of anything but structs.
#[derive(Default)]
pub(crate) struct Resolved<'a> {
    /// In the table's notation.
    pub(crate) text: String,
    /// The struct that it ends in.
    pub(crate) target: Option<&'a str>,
    /// The values, if it ends in an enum.
    pub(crate) values: Option<BTreeSet<&'a str>>,
}

/// What the names in one file refer to.
struct Scope<'a> {
    package: String,
    imports: BTreeMap<&'a str, String>,
}

impl Field {
    /// Returns the parts of a struct tag, such as `json`.
    pub(crate) fn tag(&self, key: &str) -> Vec<&str> {
        let rest = self.tags.split_once(&format!("{key}:\"")).map_or("", |(_, rest)| rest);
        rest.split('"').next().unwrap_or_default().split(',').collect()
    }
}

impl Types {
    /// Reads a checkout of Kubernetes.
    pub(crate) fn of(checkout: &Path) -> io::Result<Self> {
        let mut types = Self::default();
        for module in MODULES {
            types.read_directory(&checkout.join("staging/src/k8s.io").join(module))?;
        }
        Ok(types)
    }

    pub(crate) fn resolve<'a>(&'a self, declared: &'a str) -> Resolved<'a> {
        let name = declared.trim_start_matches(WRAPPERS);
        let short_name = name.rsplit('.').next().unwrap_or_default();
        let leaf = |text: &str| Resolved {
            text: text.to_string(),
            ..Resolved::default()
        };
        let mut resolved = match (short_name, self.underlying.get(name)) {
            _ if LEAVES.split_whitespace().any(|leaf| leaf == short_name) => leaf(short_name),
            (_, Some(underlying)) => self.resolve(underlying),
            ("UID", _) => leaf("string"),
            ("int", _) => leaf("int64"),
            ("float64", _) => leaf("double"),
            _ => Resolved {
                target: self.structs.contains_key(name).then_some(name),
                ..leaf(name)
            },
        };
        if self.enums.contains(name) {
            resolved.values = Some(self.values_of(name));
        }
        let wrappers = &declared[..declared.len() - name.len()];
        resolved.text = format!("{wrappers}{}", resolved.text).replace("[]byte", "bytes");
        resolved
    }

    fn values_of(&self, owner: &str) -> BTreeSet<&str> {
        let own = self.constants.values().filter(|constant| constant.owner == owner);
        own.map(|constant| self.constants.get(&constant.value).unwrap_or(constant).value.as_str())
            .collect()
    }

    fn read_directory(&mut self, directory: &Path) -> io::Result<()> {
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if path.is_dir() {
                self.read_directory(&path)?;
            } else if name.ends_with(".go") && !name.ends_with("_test.go") && !name.contains("generated") {
                let source = fs::read_to_string(&path)?;
                self.read_file(&source, &Scope::of(&directory.to_string_lossy(), &source));
            }
        }
        Ok(())
    }

    fn read_file(&mut self, source: &str, scope: &Scope<'_>) {
        let mut lines = source.lines();
        let mut is_enum = false;
        while let Some(line) = lines.next() {
            let words: Vec<&str> = line.split_whitespace().collect();
            match words[..] {
                ["//", "+enum" | "+k8s:enum"] => is_enum = true,
                ["//", ..] => {}
                ["type", name, "struct", "{"] if line.starts_with("type") => {
                    let body = lines.by_ref().take_while(|line| *line != "}");
                    let fields = body.filter_map(|line| scope.field(line)).collect();
                    self.structs.insert(scope.qualify(name), fields);
                }
                ["type", name, "struct{}"] => drop(self.structs.insert(scope.qualify(name), Vec::new())),
                // An alias is no type of its own, so it is no enum either.
                ["type", name, "=", underlying, ..] => {
                    is_enum = false;
                    self.underlying.insert(scope.qualify(name), scope.qualify(underlying));
                }
                ["type", name, underlying, ..] if line.starts_with("type") => {
                    self.enums
                        .extend(std::mem::take(&mut is_enum).then(|| scope.qualify(name)));
                    self.underlying.insert(scope.qualify(name), scope.qualify(underlying));
                }
                _ => self.constants.extend(scope.constant(line)),
            }
        }
    }
}

/// Returns the last two components of a path, such as `core.v1`.
fn package_name(path: &str) -> String {
    let components: Vec<&str> = path.split('/').collect();
    components[components.len().saturating_sub(2)..].join(".")
}

impl<'a> Scope<'a> {
    fn of(directory: &str, source: &'a str) -> Self {
        let import = |line: &'a str| {
            let (before, path) = line.strip_suffix('"')?.split_once("\"k8s.io/")?;
            let alias = before.split_whitespace().find(|word| *word != "import");
            Some((alias.or(path.rsplit('/').next())?, package_name(path)))
        };
        Self {
            package: package_name(directory),
            imports: source.lines().filter_map(import).collect(),
        }
    }

    /// Returns a type in the table's notation, and with the package of its name.
    fn qualify(&self, text: &str) -> String {
        if let Some((_, values)) = text.strip_prefix("map[").and_then(|rest| rest.split_once(']')) {
            return format!("{{}}{}", self.qualify(values));
        }
        let name = text.trim_start_matches(WRAPPERS);
        let wrappers = &text[..text.len() - name.len()];
        match name.split_once('.') {
            Some((alias, name)) => {
                let package = self.imports.get(alias).map_or(alias, String::as_str);
                format!("{wrappers}{package}.{name}")
            }
            None if name.starts_with(char::is_uppercase) => format!("{wrappers}{}.{name}", self.package),
            None => text.to_string(),
        }
    }

    /// Parses `NAME TYPE = "TEXT"`, `NAME = TYPE("TEXT")` or `NAME = TYPE(OTHER)`.
    fn constant(&self, line: &str) -> Option<(String, Constant)> {
        let (declaration, expression) = line.split_once(" = ")?;
        let mut words = declaration.split_whitespace().filter(|word| *word != "const");
        let name = self.qualify(words.next()?);
        let (owner, expression) = words
            .next()
            .map_or(expression.split_once('('), |owner| Some((owner, expression)))?;
        let value = match expression.strip_prefix('"') {
            Some(rest) => rest.split_once('"')?.0.to_string(),
            None => self.qualify(expression.strip_suffix(')')?),
        };
        let owner = self.qualify(owner);
        Some((name, Constant { owner, value }))
    }

    /// Parses a line of a struct, if it declares a field with tags.
    fn field(&self, line: &str) -> Option<Field> {
        let (declaration, tags) = line.split_once('`').filter(|_| !line.trim_start().starts_with("//"))?;
        Some(Field {
            tags: tags.to_string(),
            declared_type: self.qualify(declaration.split_whitespace().last()?),
        })
    }
}
