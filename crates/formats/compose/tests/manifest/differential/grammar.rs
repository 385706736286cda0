//! Expands the rules of `grammar.txt`, which describes their syntax.

use std::collections::BTreeMap;

use super::project::Project;

/// A seeded source of texts.
pub struct Grammar {
    rules: BTreeMap<&'static str, Vec<&'static str>>,
    state: u64,
    id: usize,
    first_port: usize,
    /// The directory of the manifest that is being generated, with a trailing slash.
    pub directory: &'static str,
    /// Collects the entries and files that the expanded texts refer to.
    pub project: Project,
}

impl Grammar {
    pub fn new(seed: u64) -> Self {
        let mut rules: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let lines = include_str!("grammar.txt").lines();
        for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (name, forms) = line.split_once(" = ").expect("a rule");
            rules.entry(name).or_default().extend(forms.split(" | "));
        }
        Self {
            rules,
            state: seed,
            id: 0,
            first_port: 2000,
            directory: "",
            project: Project::default(),
        }
    }

    /// Returns the project that was generated so far. The next one shares no name or port with it.
    pub fn take(&mut self) -> Project {
        self.first_port += 8;
        std::mem::take(&mut self.project)
    }

    /// SplitMix64, so that a seed yields the same projects with every version of every library.
    pub fn below(&mut self, limit: usize) -> usize {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.state ^ (self.state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % limit as u64) as usize
    }

    pub fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    pub fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    /// Returns every `KEY` that has a rule `NAME.KEY`.
    pub fn keys(&self, name: &str) -> Vec<&'static str> {
        let key = |rule: &&'static str| rule.strip_prefix(name)?.strip_prefix('.');
        self.rules.keys().filter_map(key).collect()
    }

    /// Returns whether a text is one of the forms of a rule.
    pub fn is_form(&self, name: &str, text: &str) -> bool {
        self.rules[name].contains(&text)
    }

    /// Replaces the placeholders of a text.
    pub fn expand(&mut self, mut text: &str) -> String {
        let mut expanded = String::new();
        while let Some((before, rest)) = text.split_once('<') {
            let (name, after) = rest.split_once('>').expect("a closed placeholder");
            expanded += before;
            expanded += &self.placeholder(name);
            text = after;
        }
        expanded + text
    }

    fn placeholder(&mut self, name: &str) -> String {
        if let Some(name) = name.strip_suffix('*') {
            let mut items: Vec<String> = Vec::new();
            for _ in 0..=self.below(3) {
                let item = self.placeholder(name);
                if !items.contains(&item) {
                    items.push(item);
                }
            }
            return items.join(", ");
        }
        if let Some(name) = name.strip_suffix('?') {
            let mut keys = self.keys(name);
            let odds = keys.len().div_ceil(3).max(2);
            keys.retain(|_| self.one_in(odds));
            let entries = keys.iter().map(|key| self.expand(&format!("{key}: <{name}.{key}>")));
            return entries.collect::<Vec<_>>().join(", ");
        }
        match name {
            "empty" => String::new(),
            "nl" => "\n".to_string(),
            "port" => (self.first_port + self.below(4)).to_string(),
            "ports" => format!("{}-{}", self.first_port + 4, self.first_port + 5),
            "id" => {
                self.id += 1;
                self.id.to_string()
            }
            "@file" | "@raw-file" => {
                let path = self.expand("file<id>.env");
                let content = self.form(name);
                self.project.write(&format!("{}{path}", self.directory), &content);
                path
            }
            "@services" | "@networks" | "@volumes" | "@secrets" | "@configs" => {
                let directory = std::mem::take(&mut self.directory);
                let key = self.expand("entry<id>");
                let value = self.form(name);
                self.project.add("compose.yaml", &name[1..], &format!("{key}: {value}"));
                self.directory = directory;
                key
            }
            _ => self.form(name),
        }
    }

    fn form(&mut self, name: &str) -> String {
        let forms = self.rules.get(name).unwrap_or_else(|| panic!("no rule '{name}'"));
        let form = self.pick(&forms.clone());
        self.expand(form)
    }
}
